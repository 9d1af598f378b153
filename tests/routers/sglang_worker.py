"""The scripted SGLang server, with the /server_info that sglang-router requires of a worker."""

from unittest.mock import AsyncMock

from tests.model_servers.programs import sglang_server

if __name__ == "__main__":
    sglang_server.Scripted.get_internal_state = AsyncMock(return_value=[{}])
    sglang_server.main()
