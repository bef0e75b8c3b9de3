FROM localhost:1/busybox:1
COPY a.txt /renamed
COPY a.txt /etc
COPY /a.txt ./b.txt /new/directory/
COPY b.txt /renamed
COPY ["with space.txt", "/also space/"]
