"""vLLM's own server, with an event for each token however busy the machine is.

vLLM merges the tokens that arrive before it has sent the last one, so two streams of the same text
would be cut in different places.
"""

import asyncio
import runpy

if __name__ == "__main__":  # vLLM's other processes import this module.
    from vllm.v1.engine import async_llm

    class OneByOne(async_llm.RequestOutputCollector):
        def __init__(self, *given):
            super().__init__(*given)
            self._waiting = asyncio.Queue()

        def put(self, output):
            self._waiting.put_nowait(output)

        async def get(self):
            super().put(await self._waiting.get())
            return await super().get()

    async_llm.RequestOutputCollector = OneByOne
    try:
        from vllm.entrypoints.launchers.api_server.entry import main
    except ModuleNotFoundError:  # The releases that some trainers pin have it elsewhere.
        runpy.run_module("vllm.entrypoints.openai.api_server", run_name="__main__")
    else:
        main()
