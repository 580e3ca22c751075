"""Files, releases and document tables of a Weft cluster, without a mount.

>>> import pandas as pd, weft
>>> df = pd.read_parquet("weft:///datasets/sales/@latest/data.parquet")
>>> client = weft.connect()
>>> release = client.models.publish("out/", "/models/churn", inputs=["/datasets/sales@latest"])
>>> client.models.alias("/models/churn", "champion", release.version)
"""

import fsspec

from weft._native import __version__
from weft.access import Access, AccessRequest, Explanation, Sharing
from weft.catalog import Catalog, CatalogEntry
from weft.client import Client, connect
from weft.errors import ConflictError, InvalidError
from weft.filesystem import WeftFileSystem
from weft.releases import Lineage, Release, Releases
from weft.snapshots import Snapshot, Snapshots
from weft.tables import Document, Table, Tables

__all__ = [
    "Access",
    "AccessRequest",
    "Catalog",
    "CatalogEntry",
    "Client",
    "ConflictError",
    "Document",
    "Explanation",
    "InvalidError",
    "Lineage",
    "Release",
    "Releases",
    "Sharing",
    "Snapshot",
    "Snapshots",
    "Table",
    "Tables",
    "WeftFileSystem",
    "__version__",
    "connect",
]

# The entry point does the same for an installed package that is never imported.
fsspec.register_implementation("weft", WeftFileSystem, clobber=True)
