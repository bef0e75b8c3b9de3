# flags: --secret id=token,env=TOKEN
FROM localhost:1/busybox:1 AS seed
RUN mkdir -m 750 /seed && echo seed >/seed/file
FROM localhost:1/busybox:1
RUN --mount=type=ssh,id=default,mode=666 echo $SSH_AUTH_SOCK >/ssh && test ! -e $SSH_AUTH_SOCK
RUN --mount=type=cache,from=seed,source=/seed,target=/c echo more >>/c/file
RUN --mount=type=cache,from=seed,source=/seed,target=/c,ro cp -a /c /seeded && ! touch /c/a
RUN --mount=type=CACHE,id=twice,target=/a,sharing=Locked --mount=type=cache,id=twice,target=/b,sharing=locked touch /a/x && ls /b >/twice
RUN --mount=type=cache,id=twice,target=/a,sharing=private ls /a >/private
RUN --mount=type=tmpfs,id=x,target="/a b",size=1.5m --mount=type=cache,target=/c,uid=7 stat -c %a:%u:%g "/a b" /c >/modes
RUN --mount=type=secret,id=token,uid=7,required=t stat -c %a:%u:%s /run/secrets/token >/secret
RUN --mount=source=../a.txt,target=/deep/er/file cp /deep/er/file /deep/copy
RUN --mount=type=cache,target=relative touch relative/file
WORKDIR /other
RUN --mount=type=cache,target=./relative ls relative >/relative-id
