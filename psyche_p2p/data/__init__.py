"""Training data: providers, the manifests that peers compare, and the sample order."""
