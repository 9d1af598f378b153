"""The engine: save and restore as state machines, independent of participants and storage."""
