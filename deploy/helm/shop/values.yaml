weft:
  shared: {enabled: false}
