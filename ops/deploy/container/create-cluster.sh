# For compose.yaml: creates the cluster in /etc/raftreg, and fills the volumes of peers and gateways below /srv.
# A volume that has its configuration is left as it is. A peer's emptied volume gets no data and no permit to bootstrap:
# the peer catches up from the others, or waits if they are empty too.
set -eu
[ -e /etc/raftreg/ca.key ] || raftreg init /etc/raftreg --declared --gateway ams-1=ams --gateway fra-1=fra \
    --peer a=a:9590,a:9591 --peer b=b:9590,b:9591 --peer c=c:9590,c:9591

for peer in a b c; do
    [ ! -e /srv/$peer/raftreg.toml ] || continue
    cp -r /etc/raftreg/$peer/tls /srv/$peer
    {
        # The files of release 0.6.0 lack this line.
        echo 'declared = true'
        sed -e '/^declared = /d' -e "s/^listen = \"$peer:/listen = \"0.0.0.0:/" /etc/raftreg/$peer/raftreg.toml
        printf '[monitoring]\nlisten = "0.0.0.0:9592"\n'
        printf '[backup]\ndirectory = "/var/backups/raftreg"\nevery_s = 3600\nkeep = 1\nkeep_daily = 3\n'
    } >/srv/$peer/raftreg.toml
    if [ -e /etc/raftreg/$peer/bootstrap ]; then
        rm /etc/raftreg/$peer/bootstrap
        raftreg bootstrap /srv/$peer
    fi
    chown -R raftreg: /srv/$peer
done

for zone in ams fra; do
    [ ! -e /srv/$zone/zonegw.toml ] || continue
    cp -r /etc/raftreg/gateways/$zone-1/tls /srv/$zone
    zonegw certificate create /srv/$zone/tls --name $zone --name localhost --name 127.0.0.1 >/dev/null
    echo '{"tokens": []}' >/srv/$zone/tokens.json
    cat >/srv/$zone/zonegw.toml <<EOF
zone = "$zone"
gateway = "$zone-1"
data_dir = "/var/lib/zonegw"
images = { listen = "0.0.0.0:9292", tls_cert = "tls/images.pem", hold_public = true }
interzone = { listen = "0.0.0.0:9293", advertise = "https://$zone:9293" }
monitoring = { listen = "0.0.0.0:9294" }
registry = { endpoints = ["https://a:9591", "https://b:9591", "https://c:9591"] }
tls = { ca = "tls/ca.pem", cert = "tls/cert.pem", key = "tls/key.pem" }
auth = { methods = ["tokens"], tokens_file = "tokens.json" }
EOF
    cp /srv/$zone/zonegw.toml /srv/$zone/checked.toml
    chown -R zonegw: /srv/$zone
done
