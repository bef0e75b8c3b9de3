FROM localhost:1/busybox:1
RUN ["touch", "/$HOME and spaces"]
CMD echo "$HOME"  'two  spaces'
ENTRYPOINT ["env", "A=\u00e9"]
