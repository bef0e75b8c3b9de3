//! Builds OCI images from Dockerfiles.
