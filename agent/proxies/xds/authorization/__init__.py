"""Compile intentions and JWT requirements to the rules of Envoy's RBAC filter."""
