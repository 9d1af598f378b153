"""`python -m tests.stores.job KIND PORT PREFIX DISKS` runs a job twice, on two empty disks.

It prints the step of each snapshot as soon as it knows that the snapshot is published.
"""

from __future__ import annotations

import asyncio
import base64
import json
import sys
from pathlib import Path

from obstore.store import AzureStore, GCSStore, ObjectStore, S3Store

from quiesce.object_store import BucketStore
from tests.folders import newest, save
from tests.s3 import QUICK_CLIENT

BUCKET, ACCOUNT, KEY = "drills", "account", base64.b64encode(b"for these tests").decode()
STEPS = (1, 2)


def client(kind: str, port: int, prefix: str) -> ObjectStore:
    """Return a client with an explicit endpoint and credentials, so that it looks up neither."""
    url, options = f"http://127.0.0.1:{port}", {"prefix": prefix, **QUICK_CLIENT}
    if kind == "s3":
        return S3Store(BUCKET, endpoint=url, access_key_id="id", secret_access_key=KEY, **options)
    if kind == "azure":
        url = f"{url}/{ACCOUNT}"
        return AzureStore(BUCKET, endpoint=url, account_name=ACCOUNT, account_key=KEY, **options)
    nobody = dict.fromkeys(("client_email", "private_key", "private_key_id"), "")
    account = json.dumps({"gcs_base_url": url, "disable_oauth": True, **nobody})
    return GCSStore(BUCKET, service_account_key=account, **options)


async def job_attempt(objects: ObjectStore, disk: Path, step: int) -> int:
    """Restore, save `step` and prune. Return the restored step, or 0 if there was no snapshot."""
    store = BucketStore(objects, disk, keep_latest=1)
    try:
        await store.open()
        saved = await newest(store)
        (restored,) = {row["step"] for row in saved.part("tq").records("rows")} if saved else {0}
        await store.restored(saved)
        await save(store, step)
        print(step, flush=True)
        await store.prune()
    finally:
        await store.close()
    return restored


async def job(objects: ObjectStore, disks: Path) -> None:
    for step in STEPS:
        assert await job_attempt(objects, disks / str(step), step) == step - 1


if __name__ == "__main__":
    kind, port, prefix, disks = sys.argv[1:]
    asyncio.run(job(client(kind, int(port), prefix), Path(disks)))
