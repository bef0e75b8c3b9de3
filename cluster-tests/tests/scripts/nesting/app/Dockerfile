FROM api.test:5000/library/tools
COPY --chmod=755 count /site/cgi-bin/
RUN wget -qO /site/index.html http://pypi.test
CMD ["httpd", "-f", "-h", "/site"]
