# Fills the current directory with the programs' settings, and with a /usr that has this machine's programs.
# Tasks mount both, because the labs' Docker would copy a large image for each container.
PATH=$PATH:/usr/sbin:$(ls -d /usr/lib/postgresql/*/bin | tail -1)
postgres=$(dirname "$(dirname "$(realpath "$(command -v postgres)")")")
python=$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
mkdir -p usr/bin usr/lib/python3/dist-packages
ln -s usr/lib lib
ln -s usr/lib64 lib64
mkdir usr/lib64
for program in sh sleep getent curl nginx haproxy traefik redis-server redis-cli pgbouncer etcd etcdctl node; do
    cp "$(command -v $program)" usr/bin
done
cp /usr/bin/python3 /usr/bin/gunicorn usr/bin
tar -C / -c --exclude 'llvmjit*' --exclude bitcode --exclude man --exclude 'config-*' \
    "${postgres#/}" "${python#/}" usr/share/postgresql usr/share/zoneinfo | tar -x
for package in gunicorn redis async_timeout packaging pkg_resources; do
    cp -r /usr/lib/python3/dist-packages/$package* usr/lib/python3/dist-packages 2>/dev/null || true
done
ln -s "$postgres"/bin/* usr/bin
ldd usr/bin/* "$python"/lib-dynload/*.so 2>/dev/null | grep -oE '\s/[^ ]+' | sort -u | while read -r library; do
    # Libraries that a program finds beside itself, as those of conda-forge, go to the usual place.
    case $library in /lib*) cp -L --parents "$library" usr ;; *) cp -Ln "$library" usr/lib ;; esac
done
musl-gcc -static -o usr/bin/musl-get get.c

mkdir -p image/etc image/tmp image/data image/var/lib/nginx
chmod 1777 image/tmp
for directory in bin lib lib64; do ln -s usr/$directory image/$directory; done
printf 'root:x:0:0::/:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n' > image/etc/passwd
echo root:x:0: > image/etc/group
tar -C image -cf image.tar .

server() { echo "user root; pid /tmp/pid; daemon off; events {} http { access_log off; server { $1 } }"; }
server 'return 200;' > web.conf
server 'resolver 127.0.0.11 valid=1s; location / { set $web web; proxy_pass http://$web; }' > proxy.conf

cat > haproxy.cfg <<'END'
global
    maxconn 200
resolvers docker
    nameserver docker 127.0.0.11:53
    hold valid 1s
    hold nx 1s
listen web
    bind :80
    mode http
    option redispatch
    timeout connect 2s
    timeout client 10s
    timeout server 10s
    server-template web 4 tasks.web:80 check inter 1s resolvers docker resolve-prefer ipv4 init-addr none
END

# With the defaults of 15 s for the pauses, their phase would decide each comparison.
cat > pgbouncer.ini <<'END'
[databases]
postgres = host=db user=postgres
[pgbouncer]
listen_addr = *
listen_port = 5432
auth_type = any
dns_max_ttl = 1
dns_nxdomain_ttl = 1
server_login_retry = 1
END

cat > postgres.sh <<'END'
initdb -N -A trust /tmp/db && echo host all all all trust >> /tmp/db/pg_hba.conf
exec postgres -D /tmp/db -k /tmp -h 0.0.0.0 -F
END

cat > etcd.sh <<'END'
for member in etcd1 etcd2 etcd3; do members=$members,$member=http://$member:2380; done
exec etcd --data-dir /data --initial-cluster "${members#,}" \
    --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://$ETCD_NAME:2380 \
    --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://$ETCD_NAME:2379
END

cat > shop.py <<'END'
"""A site that works without its cache."""
import redis

def application(environment, start_response):
    try:
        redis.Redis("cache").incr("visits")
    except redis.RedisError:
        pass
    start_response("200 OK", [])
    return [b"shop"]
END
chmod -R a+rX .
