# The image of a kvorum node, with the command line and `kvorum etcd`. Build it in the root of the
# repository:
#
#     docker build --file deploy/docker/Dockerfile --tag kvorum:0.15.0 .

# The tested base image. Its Python is built with profile-guided and link-time optimization.
ARG PYTHON=python:3.14-slim-trixie

FROM ${PYTHON} AS build
WORKDIR /src
# The virtual environment is copied as a whole. It has no pip, because the pip of the base image
# installs the packages.
RUN ["python", "-m", "venv", "--without-pip", "/opt/kvorum"]
COPY . .
RUN ["pip", "--python", "/opt/kvorum/bin/python", "install", "--no-cache-dir", "--constraint", "constraints.txt", ".[node,etcd,http]"]

FROM ${PYTHON}
LABEL org.opencontainers.image.title="kvorum" \
      org.opencontainers.image.description="A replicated, strongly consistent key-value store for Python developers" \
      org.opencontainers.image.version="0.15.0" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=build /opt/kvorum /opt/kvorum
# A new volume gets the owner of the directory that it is mounted on.
RUN ["install", "--directory", "--owner=7100", "--group=7100", "--mode=0750", "/var/lib/kvorum"]
# A large import needs temporary files, and a pod can write only to its volume.
ENV PATH=/opt/kvorum/bin:$PATH \
    TMPDIR=/var/lib/kvorum \
    KVORUM_DATA_DIR=/var/lib/kvorum/node \
    KVORUM_LISTEN=0.0.0.0:7100 \
    KVORUM_ADMIN_LISTEN=0.0.0.0:7180
# The base image has no compiled modules of the standard library, and a container cannot store them.
# Without this import, each start of a node or a command would compile them again.
RUN ["/opt/kvorum/bin/python", "-c", "import kvorum._programs.cli.app, kvorum_node.process.server, kvorum._programs.etcd.server.running"]
USER 7100:7100
VOLUME /var/lib/kvorum
# 7100: clients and peers. 7101: peers only, if KVORUM_PEER_PORT is set. 7180: probes and metrics.
EXPOSE 7100 7101 7180
# Checks whether the process makes progress. It does not check for a majority, because a restart
# would not bring it back. Docker may have set http_proxy, which the check must not use.
HEALTHCHECK --interval=15s --timeout=10s --start-period=10m --retries=4 \
    CMD ["python", "-c", "import urllib.request as r; r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:7180/livez', timeout=9)"]
ENTRYPOINT ["kvorum"]
CMD ["node"]
