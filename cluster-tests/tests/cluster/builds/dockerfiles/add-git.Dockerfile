# flags: --secret id=GIT_AUTH_TOKEN.203.0.113.2,env=TOKEN
FROM localhost:1/busybox:1 AS kept
ADD --keep-git-dir http://203.0.113.2/cgi-bin/git/app.git#v1 /tag
ADD --keep-git-dir http://203.0.113.2/cgi-bin/private/library.git /branch
RUN cat /tag/.git/HEAD /tag/.git/shallow /tag/.git/refs/tags/v1 /branch/.git/refs/heads/main >/facts && grep url /branch/.git/config >>/facts
FROM localhost:1/busybox:1
ARG APP=http://203.0.113.2/cgi-bin/git/app.git
COPY --from=kept /facts /
ADD --exclude=library/.git $APP /default
ADD --chown=app --chmod=750 $APP#v1:docs /directory
ADD --exclude=* --exclude=!version $APP#both /branch/
ADD --exclude=* --exclude=!version $APP#refs/pull/1/head /pull/
ADD --exclude=* --exclude=!version $APP?tag=both&mtime=commit /tag/
ADD --exclude=* --exclude=!library $APP?submodules=false /alone/
ADD --exclude=* --exclude=!version $APP#f1e43cdc7b48eea210101f18bb2f2ee2bdef8098 /commit/
ADD --checksum=f1e43cdc $APP?ref=refs/tags/v1&subdir=docs /checked/
