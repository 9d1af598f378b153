"""Jobs on a real NFS mount. `make test-nfs` runs these tests under `with-nfs`."""
