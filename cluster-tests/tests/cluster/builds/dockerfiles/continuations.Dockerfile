from localhost:1/busybox:1
run echo one \
    # a comment

    two >/joined && \
  echo 'a\
b # text' >/quoted
  env A=1 \
      B=2
