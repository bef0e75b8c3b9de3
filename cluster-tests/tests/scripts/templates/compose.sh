#!/bin/sh
# Builds and runs an image with Compose, in a sandbox of the template docker.
set -eux
cd "$(mktemp -d)"
echo 'int puts(const char *); int main(void) { puts("hello"); }' | cc -static -x c -o hello -
printf 'FROM scratch\nCOPY hello /\nCMD ["/hello"]\n' >Dockerfile
echo '{name: test, services: {hello: {build: .}}}' >compose.yaml
docker buildx version
docker compose build
test "$(docker compose run --rm -T hello)" = hello
