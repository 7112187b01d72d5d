package mounts

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
)

const mib = 1 << 20

// mountedFile is kine's file on a mount of the test.
type mountedFile struct {
	kinetest.Database
	t *testing.T
	// value is that of the key /1.
	value []byte
}

// onSmallDevice writes a file of about so many bytes to a file system of its own. All rows are live keys.
func onSmallDevice(t *testing.T, bytes int64) *mountedFile {
	const valueBytes, rowBytes = 3800, 4200 // each value fills a page
	d := &mountedFile{Database: kinetest.File(t), t: t, value: random(valueBytes)}
	assert.OK(t, unix.Mount("tmpfs", d.dir(), "tmpfs", 0, "size=64m"))
	t.Cleanup(func() { assert.OK(t, unix.Unmount(d.dir(), unix.MNT_DETACH)) })
	assert.OK(t, kinetable.Fill(await.Context(t), kinetable.SQLite, d.File, func(add func(*kinetable.Change) error) error {
		err := add(&kinetable.Change{ID: 1, Name: kinetable.CompactName, Created: true})
		for i := int64(1); i <= bytes/rowBytes && err == nil; i++ {
			err = add(&kinetable.Change{ID: i + 1, Name: fmt.Sprint("/", i), Created: true, Value: d.value})
		}
		return err
	}))
	d.Query(t, "PRAGMA journal_mode = WAL")
	return d
}

func random(size int) []byte {
	value := make([]byte, size)
	rand.Read(value)
	return value
}

func (d *mountedFile) dir() string { return filepath.Dir(d.File) }

// leaveFree changes the size of the file system.
func (d *mountedFile) leaveFree(bytes int) {
	var fs unix.Statfs_t
	assert.OK(d.t, unix.Statfs(d.dir(), &fs))
	used := int(fs.Blocks-fs.Bfree) * int(fs.Bsize)
	assert.OK(d.t, unix.Mount("", d.dir(), "", unix.MS_REMOUNT, fmt.Sprint("size=", used+bytes)))
}

// start runs kine, or Keelson in its place. The client is nil if the server has refused to start.
func (d *mountedFile) start(binary string) (*launch.Server, *clientv3.Client) {
	t := d.t
	link := filepath.Join(t.TempDir(), "kine") // Keelson runs as kine under this name
	assert.OK(t, os.Symlink(launch.Binary(t, binary), link))
	s := launch.Prepare(t, launch.Options{Binary: link, Syntax: launch.Kine, Flags: []string{"--endpoint=" + d.Endpoint()}})
	err := s.Start(t.Context())
	if errors.Is(err, child.ErrExited) {
		return s, nil
	}
	assert.OK(t, err)
	c := etcdtest.Client(t, clientv3.Config{Endpoints: []string{s.Endpoint}})
	if etcdtest.Get(t, c, "/1") != string(d.value) {
		t.Fatalf("%s has a wrong value", binary)
	}
	return s, c
}

func (d *mountedFile) mustStart(binary string) (*launch.Server, *clientv3.Client) {
	d.t.Helper()
	s, c := d.start(binary)
	if c == nil {
		d.t.Fatalf("%s refuses to start", binary)
	}
	return s, c
}

// wantKine checks that kine starts and writes.
func (d *mountedFile) wantKine(key string) {
	d.t.Helper()
	s, c := d.mustStart("kine")
	etcdtest.Create(d.t, c, key, "v")
	assert.OK(d.t, c.Close(), s.Stop())
}

// wantWorking checks that Keelson takes writes, and that they reach the file while it runs. It stops the server.
func (d *mountedFile) wantWorking(s *launch.Server, c *clientv3.Client) {
	t := d.t
	t.Helper()
	const writes, valueBytes = 100, 4000
	var revision int64
	for i := range writes {
		revision = etcdtest.Create(t, c, fmt.Sprint("/new/", i), string(random(valueBytes)))
	}
	await.Success(t, "the writes in the file", func(context.Context) error {
		got, err := d.Try(t, fmt.Sprintf("SELECT COUNT(*) FROM kine WHERE id > %d AND length(value) = %d", revision-writes, valueBytes))
		if err == nil && got != strconv.Itoa(writes) {
			err = fmt.Errorf("it has %s of %d", got, writes)
		}
		return err
	})
	etcdtest.Create(t, c, "/after-the-update", "v")
	assert.OK(t, c.Close(), s.Stop())
}

var neededSpace = regexp.MustCompile(`needs about (\d+) MiB of free space`)

// TestJustEnoughRoomForTheCopy has a device on which the store fits, but cannot work.
func TestJustEnoughRoomForTheCopy(t *testing.T) {
	if inMountNamespace(t) {
		refuseAndGrow(t, 20*mib)
	}
}

// TestRoomForASmallFile has a store that is smaller than one segment of its Raft log.
func TestRoomForASmallFile(t *testing.T) {
	if inMountNamespace(t) {
		refuseAndGrow(t, 4*mib)
	}
}

// refuseAndGrow begins with little more free space than the file has. It then frees as much as the refusal names.
func refuseAndGrow(t *testing.T, fileBytes int) {
	d := onSmallDevice(t, int64(fileBytes))
	d.leaveFree(fileBytes + mib)
	s, c := d.start("keelson")
	if c != nil {
		t.Fatal("Keelson has taken the table over")
	}
	named := neededSpace.FindStringSubmatch(s.Output())
	if named == nil {
		t.Fatal("the refusal does not say how much space Keelson needs")
	}
	d.wantKine("/after-the-refusal")

	needed, err := strconv.Atoi(named[1])
	assert.OK(t, err)
	d.leaveFree(needed * mib)
	s, c = d.mustStart("keelson")
	assert.Equal(t, etcdtest.Get(t, c, "/after-the-refusal"), "v")
	d.wantWorking(s, c)
	d.wantKine("/after-the-stop")
}

// swell adds updates of the key /2, as if kine's compaction had stopped. Each has a value of so many bytes, twice.
func (d *mountedFile) swell(updates, valueBytes int) {
	d.leaveFree(8 * updates * valueBytes)
	d.Query(d.t, fmt.Sprintf(`WITH RECURSIVE n(first, id) AS (SELECT MAX(id) + 1, MAX(id) + 1 FROM kine UNION ALL SELECT first, id + 1 FROM n LIMIT %d)
		INSERT INTO kine SELECT id, '/2', 0, 0, 3, iif(id = first, 3, id - 1), 0, randomblob(%d), randomblob(%[2]d) FROM n`, updates, valueBytes))
}

// The history is several times the free space. The store keeps its last 1000 revisions if they fit, and the file gives its space back.
func TestRescueOfSwollenFile(t *testing.T) {
	if !inMountNamespace(t) {
		return
	}
	for _, tt := range []struct{ updates, valueBytes, keeps int }{{20_000, 2000, 1000}, {1100, 40_000, 0}} {
		d := onSmallDevice(t, 2*mib)
		d.swell(tt.updates, tt.valueBytes)
		last := d.Query(t, "SELECT id, hex(value) FROM kine ORDER BY id DESC LIMIT 1")
		d.leaveFree(30 * mib)
		s, c := d.mustStart("keelson")
		got, err := c.Get(await.Context(t), "/2")
		assert.OK(t, err)
		assert.Equal(t, fmt.Sprintf("%d|%X", got.Header.Revision, got.Kvs[0].Value) == last, true)
		oldest := got.Header.Revision - int64(tt.keeps)
		_, err = c.Get(await.Context(t), "/2", clientv3.WithRev(oldest))
		assert.OK(t, err)
		_, err = c.Get(await.Context(t), "/2", clientv3.WithRev(oldest-1))
		assert.Fails(t, err, "compacted")
		if want := fmt.Sprintf("history before revision %d is left behind", oldest); !strings.Contains(s.Output(), want) {
			t.Errorf("the log does not say %q", want)
		}
		info, err := os.Stat(d.File)
		if assert.OK(t, err); info.Size() > 4*mib {
			t.Errorf("the file still has %d bytes", info.Size())
		}
		d.wantWorking(s, c)
		assert.Equal(t, d.Query(t, "PRAGMA integrity_check"), "ok")
		d.wantKine("/after-the-stop")
	}
}

// Other files have filled the disk. Keelson must start all the same, after a clean stop and after a kill, so that keys can be deleted.
func TestStartOnFullDisk(t *testing.T) {
	if !inMountNamespace(t) {
		return
	}
	d := onSmallDevice(t, mib)
	s, c := d.mustStart("keelson")
	for i, stop := range []func(*launch.Server) error{(*launch.Server).Stop, (*launch.Server).Kill} {
		assert.OK(t, c.Close(), stop(s))
		d.leaveFree(0)
		s, c = d.mustStart("keelson")
		deleted, err := c.Delete(await.Context(t), fmt.Sprint("/", i+2))
		assert.OK(t, err)
		assert.Equal(t, deleted.Deleted, 1)
	}
	assert.OK(t, c.Close(), s.Kill())
	if _, c := d.start("kine"); c != nil {
		t.Error("kine starts on a file that lags")
	}
}
