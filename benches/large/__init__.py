"""The benchmark of large nodes and growing clusters (docs/operating/scaling.md)."""
