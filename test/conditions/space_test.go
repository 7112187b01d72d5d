package conditions

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// crowdedDisk starts a server on a disk of its own. Another file then takes all but some bytes, until the cure deletes it.
func crowdedDisk(t *testing.T, left int64) (*server, cure) {
	s := newServer(t)
	s.Wrapper = []string{"unshare", "--map-root-user", "--mount", "sh", "-c", `mount -t tmpfs -o size=64m,mode=700 disk "$0" && exec "$@"`, s.DataDir}
	s.start().ready().put("k", 1)
	disk := fmt.Sprintf("/proc/%d/root%s", s.Pid(), s.DataDir)
	other := filepath.Join(disk, "other")
	if err := os.WriteFile(other, make([]byte, 64<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("the disk is not full: %v", err)
	}
	info, err := os.Stat(other)
	assert.OK(t, err)
	assert.OK(t, os.Truncate(other, info.Size()-left))
	return s, func(string) { assert.OK(t, os.Remove(other)) }
}

func diskLow(t *testing.T) (*server, cure) { return crowdedDisk(t, 5e6) }

func diskFull(t *testing.T) (*server, cure) {
	s, cure := crowdedDisk(t, 0)
	s.fill()
	return s, cure
}

func slowDisk(t *testing.T) (*server, cure) {
	proxy, err := pg.StartProxy(pg.Run(t, pg.Options{}))
	assert.OK(t, err)
	t.Cleanup(func() { proxy.Close() })
	s := serve(t, "--datastore="+proxy.URL("postgres"))
	proxy.Delay(60 * time.Millisecond)
	s.put("k", 12)
	return s, func(string) {
		proxy.Delay(0)
		s.pass(6 * time.Minute)
	}
}

func storageFailing(t *testing.T) (*server, cure) {
	s := serve(t)
	s.put("saved", 1)
	for _, path := range []string{datadir.Database.In(s.DataDir), s.DataDir + "/member"} {
		assert.OK(t, os.Rename(path, path+".aside"))
		s.shows(condition.StorageFailing)
		assert.OK(t, os.Rename(path+".aside", path))
		s.ends(condition.StorageFailing)
	}
	assert.OK(t, os.RemoveAll(s.DataDir))
	return s, func(command string) {
		snapshot := filepath.Join(paste(t, command), "snapshot.db")
		s.Kill()
		s.DataDir += "/new"
		paste(t, condition.Command("keelson", "restore", "--from", snapshot, "--data-dir", s.DataDir))
		if out, _ := s.start().ready().run("get", "saved", "--keys-only"); !strings.HasPrefix(out, "saved") {
			t.Errorf("the key is lost: %s", out)
		}
	}
}

// smallQuota has room for 100 values.
const smallQuota = "--quota-backend-bytes=5000000"

func noSpace(t *testing.T) (*server, cure) {
	s := serve(t, smallQuota)
	s.fill()
	return s, nil
}

func nearlyFull(t *testing.T) (*server, cure) {
	s := serve(t)
	s.put("k", 100)
	size := s.start().ready().state().DbSize
	return s.start(fmt.Sprint("--quota-backend-bytes=", size*100/95)).ready(), nil
}

func fullSoon(t *testing.T) (*server, cure) {
	s := serve(t, smallQuota)
	s.pass(2 * time.Minute)
	s.put("k", 10)
	return s, func(command string) {
		paste(t, command)
		s.pass(2 * time.Minute)
	}
}

func atQuota(t *testing.T) (*server, cure) {
	s := serve(t)
	s.mustRun("quota", "set", "a/", "--keys=1")
	s.put("a/k", 1)
	return s, func(string) { s.mustRun("quota", "set", "a/", "--keys=10") }
}

func oldBytes(t *testing.T) (*server, cure) {
	s := serve(t, smallQuota)
	s.put("k", 40)
	return s, nil
}

func noCompaction(t *testing.T) (*server, cure) {
	s, _ := oldBytes(t)
	s.pass(20 * time.Minute)
	return s, nil
}

func retained(t *testing.T) (*server, cure) {
	s := serve(t, smallQuota, "--history-retention=1h")
	s.compact(s.put("k", 60))
	return s, func(string) { s.start(smallQuota, "--history-retention=0") }
}

func freeSpace(t *testing.T) (*server, cure) {
	s := serve(t, smallQuota, "--history-retention=0")
	s.compact(s.put("k", 60))
	return s, nil
}
