# Pushes the tutorial's images to the registry $1, which has ours as overlay-dp:latest. The others are made of
# this machine's programs, and are configured like the official ones.
registry=$1

# image NAME 'PROGRAM…' [OPTIONS OF DOCKER IMPORT]
image() {
    name=$registry/library/$1
    mkdir -p root/bin root/etc root/var/lib/nginx
    cp /etc/passwd /etc/group nginx.conf root/etc
    for program in $2; do
        path=$(command -v "$program") || { echo "$program is not in the PATH" >&2; exit 1; }
        cp "$path" root/bin
        ldd "$path" | grep -o '/[^ ]*' | xargs -r cp --parents -t root
    done
    shift 2
    tar -cC root . | docker import "$@" - "$name"
    docker push "$name"
    rm -r root
}

cat > nginx.conf <<'END'
daemon off;
pid /nginx.pid;
events {}
http {
    log_format main '$remote_addr - $remote_user [$time_local] "$request" $status $body_bytes_sent '
                    '"$http_referer" "$http_user_agent" "$http_x_forwarded_for"';
    access_log /dev/stdout main;
    server { return 200 "shop\n"; }
}
END
image nginx 'nginx curl sh' -c 'CMD ["nginx", "-e", "stderr", "-c", "/etc/nginx.conf"]' -c 'STOPSIGNAL SIGQUIT'
image redis 'redis-server redis-cli timeout sh sleep touch' -c 'CMD ["redis-server", "--protected-mode", "no"]'
# The shell brings the dynamic loader, which ldd doesn't list for Traefik.
image traefik:v3.7 'traefik sh' -c 'ENTRYPOINT ["traefik"]'

for tag in 0.10.0 next; do
    container=$(docker create -l "version=$tag" "$registry/overlay-dp")
    docker commit "$container" "$registry/overlay-dp:$tag"
    docker rm "$container"
    docker push "$registry/overlay-dp:$tag"
done
