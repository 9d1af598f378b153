"""Logic that all stores share: ids, publishing, selection, retention."""
