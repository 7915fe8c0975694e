# Rostra with Envoy: `podman build -t rostra .`. See docs/operate/container.md.
# The base image needs glibc 2.30, libstdc++ and a shell, but no Python: /opt/rostra has its own.
ARG BASE=debian:trixie-slim
# Only the build runs here. It needs Python 3.14 or later with the venv module.
ARG BUILDER=python:3.14-slim-trixie

FROM ${BUILDER} AS build
# For mirrors of PyPI and conda-forge.
ARG PIP_OPTIONS=
ARG UV_DEFAULT_INDEX
ARG ROSTRA_CONDA_CHANNEL
# The cloud SDKs to include: any of "aws azure gce".
ARG CLOUDS=
COPY . /source
RUN python3 -m venv /tools \
    && /tools/bin/pip install --no-cache-dir ${PIP_OPTIONS} -c /source/constraints.txt py-rattler pyelftools uv \
    && /tools/bin/python /source/deploy/packages/bundle.py /opt/rostra --prefix=/opt/rostra \
        $(printf -- '--addon=%s ' envoy container ${CLOUDS}) \
    && ln -s rostra /opt/rostra/bin/consul \
    && ln -s ../addons/container/bin/dumb-init /opt/rostra/bin/ \
    && install -m 0755 /source/deploy/container/entrypoint.sh /opt/rostra/bin/

FROM ${BASE}
# Health checks in Compose files use these programs.
ARG PACKAGES="curl wget"
RUN if [ -n "${PACKAGES}" ] && command -v apt-get; then \
        apt-get update && apt-get install -y --no-install-recommends ca-certificates ${PACKAGES} \
        && rm -rf /var/lib/apt/lists/*; \
    fi
COPY --from=build /opt/rostra /opt/rostra
# The IDs are those of Consul's image, so that mounted configuration files stay readable. A base may already name them.
RUN (getent group 1000 || echo 'rostra:x:1000:' >> /etc/group) \
    && (getent passwd 100 || echo 'rostra:x:100:1000::/consul:/usr/sbin/nologin' >> /etc/passwd) \
    && ln -sf /opt/rostra/bin/consul /bin/consul \
    && ln -sf /opt/rostra/bin/entrypoint.sh /usr/local/bin/docker-entrypoint.sh \
    && install -d -o 100 -g 1000 /consul /consul/config \
    && install -d -o 100 -g 1000 -m 0700 /consul/data
ENV PATH=/opt/rostra/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/consul
USER 100:1000
VOLUME /consul/data
EXPOSE 8300 8301 8500 8600 8600/udp
# dumb-init reaps the orphans of script checks. It signals only the agent, which stops its own children in order.
ENTRYPOINT ["dumb-init", "--single-child", "--", "entrypoint.sh"]
CMD ["agent", "-dev", "-client=0.0.0.0"]
