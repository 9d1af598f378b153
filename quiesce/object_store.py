"""Snapshots in S3, GCS, Azure and compatible object stores (extra `object-store`).

>>> from quiesce.object_store import BucketStore
"""

from quiesce.util.importing import missing_extra

try:
    from quiesce.storage.bucket.store import BucketStore
except ModuleNotFoundError as error:
    raise missing_extra("BucketStore", "object-store", error) from error

__all__ = ["BucketStore"]
