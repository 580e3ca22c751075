apiVersion: v2
name: weft
description: Files, tables and event streams on one cluster, with versioned models and governed data
version: 0.2.2
appVersion: 0.2.2
kubeVersion: ">=1.29.0-0"
