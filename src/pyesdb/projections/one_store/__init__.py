"""A projector outside a worker: it projects one store, and holds that store's lock."""
