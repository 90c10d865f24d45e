# One day of a small database server on the raw disk `disk`: `bash server_day.sh DAY`, from day 0 on, in one directory.
# server_year.py runs it in namespaces of its own, so that no mount or process outlives it.
set -euo pipefail
day=$1
export PATH=$PATH:/usr/sbin:/sbin:$(pg_config --bindir)

postgres() { runuser -u postgres -- env -C / PATH="$PATH" PGHOST=/mnt/run "$@"; }
database() { postgres pg_ctl --silent --pgdata /mnt/db --log /mnt/run/log "$1"; }

if [ "$day" = 0 ]; then
    truncate -s 512M disk
    mke2fs -q -t ext4 -b 4096 disk
fi
mount -o loop disk /mnt
cd /mnt

if [ "$day" = 0 ]; then
    cp -r "$(pg_config --bindir)/.." programs
    mkdir logs documents
    install -d -o postgres db run
    postgres initdb --no-sync --wal-segsize 1 --pgdata /mnt/db
    # No port, and no /dev/shm. Without waits for the disk, a day takes a second.
    printf '%s\n' "listen_addresses = ''" "unix_socket_directories = '/mnt/run'" 'dynamic_shared_memory_type = mmap' \
        'shared_buffers = 16MB' 'fsync = off' 'min_wal_size = 4MB' 'max_wal_size = 16MB' >>db/postgresql.conf
fi

database start
[ "$day" != 0 ] || postgres pgbench --quiet --initialize --scale 5
postgres pgbench --no-vacuum --transactions 100 --random-seed "$day"
[ $((day % 7)) != 6 ] || postgres vacuumdb --quiet
database stop

# A line for each of 5,000 requests, about 0.5 MiB. Logs are compressed on the next day, and kept for a month.
[ "$day" = 0 ] || gzip logs/*.log
rm -f "logs/$((day - 30)).log.gz"
awk -v day="$day" 'BEGIN {
    srand(day)
    for (n = 0; n < 5000; n++)
        printf "day %d %05d INFO shop.orders request=%08x%08x client=192.0.2.%d GET /orders/%d status=200 ms=%d\n",
            day, n * 17.28, rand() * 2^31, rand() * 2^31, rand() * 255, rand() * 10^6, rand() * 900
}' >"logs/$day.log"

# A document that stays for ever. Each month, an update replaces a tenth of the programs by files with other bytes.
head -c 30000 /dev/urandom >"documents/$day"
if [ $((day % 30)) = 29 ]; then
    find programs -type f | sort | awk -v day="$day" '(NR + int(day / 30)) % 10 == 0' | while read -r file; do
        tr '\1-\377' '\2-\377\1' <"$file" >new
        mv new "$file"
    done
fi

cd /
umount /mnt
