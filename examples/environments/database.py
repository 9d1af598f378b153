"""Adds quiesce to an existing tool server, which gives each rollout a database to run SQL on.

Its sessions are live objects, so a codec tells quiesce how to save them.

    QUIESCE_TOKEN=... python database.py SNAPSHOTS PORT
"""

import json
import os
import sqlite3
import sys
from base64 import b64decode, b64encode

from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from quiesce.gym import ResourceServer, serve

databases = {}


def database_of(rollout):
    if rollout not in databases:
        databases[rollout] = sqlite3.connect(":memory:", isolation_level=None)
        # SQLite cannot serialize a database until something has been written to it.
        databases[rollout].execute("PRAGMA user_version = 0")
    return databases[rollout]


async def run(request):
    database = database_of(request.headers["x-quiesce-rollout"])
    try:
        rows = database.execute((await request.json())["sql"]).fetchall()
    except (sqlite3.Error, UnicodeError) as error:
        return JSONResponse({"error": str(error)}, 400)
    # JSONResponse would fail on a BLOB or an infinite number.
    return Response(json.dumps({"rows": rows}, default=bytes.hex), media_type="application/json")


app = Starlette(routes=[Route("/run", run, methods=["POST"])])


class Codec:
    """Saves, restores and discards a rollout's database. This is all that quiesce needs."""

    def export_session(self, rollout_id):
        return b64encode(database_of(rollout_id).serialize()).decode()

    def import_session(self, rollout_id, state):
        self.drop_session(rollout_id)
        database_of(rollout_id).deserialize(b64decode(state))

    def drop_session(self, rollout_id):
        if rollout_id in databases:
            databases.pop(rollout_id).close()


def database(root, token):
    """Return the resource server for the databases.

    `root` is the folder of snapshots. `token` is the secret that protects the control routes.
    """
    return ResourceServer("database", app, Codec(), root=root, token=token)


if __name__ == "__main__":
    serve(database(sys.argv[1], os.environ["QUIESCE_TOKEN"]).app, "127.0.0.1", int(sys.argv[2]))
