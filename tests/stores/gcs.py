"""`python -m tests.stores.gcs PORT BUCKET` runs gcp-storage-emulator, extended for obstore.

obstore uses the XML API of GCS, for which the emulator has only plain uploads and downloads. This
module adds conditional puts, ETags, listing and a delete route, but not multipart uploads. The
drills therefore test obstore's GCS client against the behaviour below, not against Google's server.
"""

from __future__ import annotations

import socketserver
import sys
from email.utils import formatdate
from http import HTTPStatus
from types import SimpleNamespace

from gcp_storage_emulator import server
from gcp_storage_emulator.handlers import objects

from tests.s3 import listing


def sizes(request, storage, prefix: str) -> dict[str, int]:
    files, _ = storage.get_file_list(request.params["bucket_name"], prefix)
    return {file["name"]: int(file["size"]) for file in files}


def put(request, response, storage) -> None:
    name, data = request.params["object_id"], request.data or b""
    if_absent = request.get_header("x-goog-if-generation-match") == "0"
    if if_absent and name in sizes(request, storage, name):
        response.status = HTTPStatus.PRECONDITION_FAILED
        return
    same = {field: getattr(request, field) for field in ("base_url", "params", "get_header")}
    # Pass the data explicitly, so that an empty body is uploaded too.
    objects.xml_upload(SimpleNamespace(**same, data=data), response, storage)
    response["ETag"] = '"1"'


def get(request, response, storage) -> None:
    objects.download(request, response, storage)
    response["ETag"], response["Last-Modified"] = '"1"', formatdate(usegmt=True)


def list_objects(request, response, storage) -> None:
    response.write_file(listing(sizes(request, storage, request.query.get("prefix", [""])[0])))


if __name__ == "__main__":
    socketserver.TCPServer.request_queue_size = 128
    server.HANDLERS = (
        (r"/(?P<bucket_name>\w+)", {"GET": list_objects}),
        (
            r"/(?P<bucket_name>\w+)/(?P<object_id>.+)",
            {"GET": get, "PUT": put, "DELETE": objects.delete},
        ),
    )
    server.Server("127.0.0.1", int(sys.argv[1]), in_memory=True, default_bucket=sys.argv[2]).run()
