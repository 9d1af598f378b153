"""One agent loop made durable in several ways: DBOS, LangGraph's checkpointer and quiesce.

Each `with_*` module is a program for `benchmarks.child`, and continues whatever its folder holds.
"""
