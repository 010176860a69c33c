apiVersion: v2
name: quarry
description: A distributed file system with an S3 gateway and ReadWriteMany volumes
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.26.0-0"
annotations:
  # The highest level that this release supports.
  quarry/feature-level: "6"
