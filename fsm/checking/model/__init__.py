"""Small models of servers and rollouts that the checker runs against the real tables.

The models never restate a transition, but read it from the `Table` objects that the engine and the
servers use. Everything else that the engine and the gate do is declared as data (`world.py`,
`ProtocolGuard`), so that a test can remove any piece and see a rule break.
"""
