"""Wraps unmodified NVIDIA NeMo Gym servers: `checkpointed_nemo_server(StockClass)`.

It is tested with nemo-gym 0.4.0 and 0.7.0, and uses only what both have: `setup_webserver()`,
`run_webserver()`, `server_client`, and the session of a request.
"""

from quiesce.integrations.nemo_gym.inventory import sessions_of
from quiesce.integrations.nemo_gym.wrapping import checkpointed_nemo_server

__all__ = ["checkpointed_nemo_server", "sessions_of"]
