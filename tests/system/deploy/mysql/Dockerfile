# Debian's MySQL server with the interface of the official image, as far as our compose files use it.
FROM tiflow-mysql-base
RUN (getent passwd mysql || useradd --system --no-create-home --home-dir /nonexistent mysql) && \
    install -d -o mysql /var/lib/mysql /var/lib/mysql-files /run/mysqld
COPY entrypoint.sh /
VOLUME /var/lib/mysql
EXPOSE 3306
ENTRYPOINT ["/entrypoint.sh"]
