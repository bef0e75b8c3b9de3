"""Sandkeeper, a control plane for sandboxes."""

from pkgutil import extend_path

from ._executable import executable

__all__ = ["executable"]

# Stubs that users generate from the gRPC API are in `sandkeeper.v1`, which this package must not hide.
__path__ = extend_path(__path__, __name__)
