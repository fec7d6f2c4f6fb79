apiVersion: v2
name: shop
description: An example of an application with weft as its sidecar
version: 1.0.0
dependencies:
  - {name: weft, version: "*", repository: "file://../weft"}
