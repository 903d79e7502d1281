# docker build --tag zmesh-node --file deploy/Dockerfile .
FROM python:3.13-slim
COPY pyproject.toml setup.cfg README.md LICENSE /src/
COPY zmesh /src/zmesh
COPY patterns /src/patterns
COPY tools /src/tools
# The slim image lacks some time zone names, such as US/Eastern, so tzdata supplies them.
RUN pip install --no-cache-dir '/src[uvloop,discovery,gateway,metrics]' tzdata && \
    useradd --uid 1000 --home-dir /data zmesh && install -d -o zmesh /app /data /join
COPY deploy/app.py /app/
USER 1000
WORKDIR /app
# No ZMESH_LISTEN: the node takes port 7650, and its workers 7660, 7670 and so on. Beside a fixed port, theirs are random.
# The home directory is on the volume, so ~/.cache is writable even if the root file system is read-only.
ENV PYTHONPATH=/app HOME=/data ZMESH_HOME=/data/zmesh
VOLUME /data
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s CMD ["zmesh", "ready"]
CMD ["zmesh-node"]
