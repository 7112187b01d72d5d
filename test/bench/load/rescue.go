package load

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/test/bench/server"
)

const (
	rescueKeys, rescueValue = 20_000, 2000
	// rescueRows make a file of 10 GB.
	rescueRows = 6_120_000
	rescueFree = 200e6
)

// swell adds ?2 rows after the id ?1, as a cluster does whose compaction has stopped. Half of them renew 200 leases. The others create
// and delete events.
const swell = `WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT ?2), r AS (SELECT i, ?1 + 1 + i AS id, i % 4 AS kind FROM n)
	INSERT INTO kine SELECT id,
		iif(kind < 2, '/registry/leases/kube-node-lease/node-' || (i % 400), printf('/registry/events/default/pod.%016x', i / 4 * 2654435761 % 4294967291)),
		kind = 2 OR kind < 2 AND i < 400, kind = 3, iif(kind < 2, ?1 + 1 + i % 400, id - kind + 2),
		CASE WHEN kind = 3 THEN id - 1 WHEN kind < 2 AND i >= 400 THEN id - 400 ELSE 0 END, iif(kind < 2, 0, 3660),
		randomblob(iif(kind < 2, 500, 800)), randomblob(CASE kind WHEN 2 THEN 0 WHEN 3 THEN 800 ELSE 500 END) FROM r`

// Rescue lists the load that starts a server on a swollen file of kine, on a nearly full disk.
func Rescue() []Load {
	return []Load{{Name: "rescue", Timeout: 30 * time.Minute, run: rescue, Measures: []Measure{
		{"rescue.before", "size of the data before the start", Bytes},
		{"rescue.serving", "startup time, until the first read", Seconds},
		{"rescue.peak", "peak memory", Bytes},
		{"rescue.after", "size of the data once it serves", Bytes},
	}}}
}

func rescue(ctx context.Context, r *Run) (_ Figures, err error) {
	rows := r.number(rescueRows/4, 1000) * 4
	image, disk := filepath.Join(r.Dir, "disk.img"), filepath.Join(r.Dir, "disk")
	const mount = `mkdir "$2" && truncate -s "$3" "$1" && mkfs.ext4 -q -m 0 "$1" && mount -o loop "$1" "$2"`
	if out, err := exec.CommandContext(ctx, "sh", "-c", mount, "sh", image, disk, fmt.Sprint(rows*2200+1e9)).CombinedOutput(); err != nil {
		return nil, fmt.Errorf("make the disk: %w: %s", err, out)
	}
	defer func() { err = errors.Join(err, unix.Unmount(disk, 0)) }()
	dir := filepath.Join(disk, "data")
	file := filepath.Join(dir, "db", "state.db")
	if err := r.writeSwollen(ctx, file, rows); err != nil {
		return nil, fmt.Errorf("write kine's file: %w", err)
	}
	before, err := server.DiskUsed(dir)
	if err = errors.Join(err, server.Uncache(file), leaveFree(disk, rescueFree), server.Uncache(image)); err != nil {
		return nil, err
	}
	n, err := r.start(ctx, dir, known{key: pods.key(0), value: r.Values.at(0, 0, rescueValue)})
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	peak, peakErr := server.ReadPeak(n.procs[0].Pid())
	after, afterErr := server.DiskUsed(dir)
	found, err := n.conns[0].Get(ctx, "/registry/pods/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err = errors.Join(err, peakErr, afterErr); err != nil {
		return nil, err
	}
	if found.Count != rescueKeys {
		return nil, fmt.Errorf("%w: it has %d of %d keys", ErrWrong, found.Count, rescueKeys)
	}
	serving := n.serving.Sub(n.procs[0].Exec).Seconds()
	return Figures{"rescue.before": float64(before), "rescue.serving": serving, "rescue.peak": float64(peak), "rescue.after": float64(after)}, nil
}

func (r *Run) writeSwollen(ctx context.Context, file string, rows int) error {
	if err := os.MkdirAll(filepath.Dir(file), 0o700); err != nil {
		return err
	}
	err := kinetable.Fill(ctx, kinetable.SQLite, file, func(add func(*kinetable.Change) error) error {
		err := add(&kinetable.Change{ID: 1, Name: kinetable.CompactName, Created: true})
		for i := 0; i < rescueKeys && err == nil; i++ {
			err = add(&kinetable.Change{ID: int64(i + 2), Name: pods.key(i), Created: true, Value: []byte(r.Values.at(i, 0, rescueValue))})
		}
		return err
	})
	if err != nil {
		return err
	}
	db, err := sql.Open("sqlite3", "file:"+file+"?_journal_mode=OFF&_synchronous=OFF&_cache_size=-2000000")
	if err != nil {
		return err
	}
	if _, err = db.ExecContext(ctx, swell, rescueKeys+1, rows); err == nil {
		_, err = db.ExecContext(ctx, `PRAGMA journal_mode = WAL`)
	}
	return errors.Join(err, db.Close())
}

// leaveFree fills a file system, except for so many bytes.
func leaveFree(dir string, bytes int64) error {
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return err
	}
	f, err := os.Create(filepath.Join(dir, "other files"))
	if err != nil {
		return err
	}
	return errors.Join(unix.Fallocate(int(f.Fd()), 0, 0, int64(fs.Bavail)*fs.Bsize-bytes), f.Close())
}
