"""A kernel of a Jupyter server, which outlives the job. A restore continues in the same kernel."""

import json
import uuid

import httpx
import websocket

import quiesce

# A kernel runs one cell at a time, and finishes a cell whose client has died.
RUN_ONCE = """
def _run_once(key, code, outputs={}):
    from IPython.utils.capture import capture_output
    if key not in outputs:
        with capture_output() as captured:
            error = get_ipython().run_cell(code).error_in_exec
        outputs[key] = captured.stdout + captured.stderr + (repr(error) if error else "")
    print(outputs[key], end="")
"""


@quiesce.checkpointed("open", "run", mode="attach", close="close", leave_out=["socket", "headers"])
class Kernel:
    def __init__(self, address, token):
        self.url = f"{address}/api/kernels"
        self.headers = {"authorization": f"token {token}"}

    def open(self):
        response = httpx.post(f"http://{self.url}", headers=self.headers, timeout=60)
        self.id = response.raise_for_status().json()["id"]
        self.attach()
        self._execute(RUN_ONCE)

    def attach(self):
        url = f"ws://{self.url}/{self.id}/channels"
        self.socket = websocket.create_connection(url, header=self.headers)  # 404 if it is gone

    def run(self, code):
        return self._execute(f"_run_once({quiesce.call_id()!r}, {code!r})")

    def close(self):
        self.socket.close()
        httpx.delete(f"http://{self.url}/{self.id}", headers=self.headers, timeout=60)

    def _execute(self, code):
        header = {"msg_id": uuid.uuid4().hex, "msg_type": "execute_request", "version": "5.3"}
        content = {"code": code, "silent": False, "stop_on_error": False}
        message = {"channel": "shell", "header": header, "parent_header": {}, "metadata": {}}
        self.socket.send(json.dumps({**message, "content": content}))
        output = ""
        while True:
            message = json.loads(self.socket.recv())
            if message["parent_header"].get("msg_id") == header["msg_id"]:
                output += message["content"].get("text", "")
                if message["content"].get("execution_state") == "idle":
                    return output
