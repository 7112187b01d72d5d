package conditions

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// crowdedDisk starts a server on a disk of its own. Another file then takes all but some bytes, until the operator deletes it.
func crowdedDisk(t *testing.T, left int64) situation {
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
	free := operator.Only(t, s.DataDir, func() { assert.OK(t, os.Remove(other)) })
	return situation{server: s, hands: operator.Hands{remedy.ActionFreeSpace: free}}
}

var (
	_ = bringsAbout(condition.DiskLow, diskLow)
	_ = bringsAbout(condition.DiskFull, diskFull)
	_ = bringsAbout(condition.SlowDisk, slowDisk)
	_ = bringsAbout(condition.NoSpace, noSpace, fullOfLiveKeys)
	_ = bringsAbout(condition.NearlyFull, nearlyFull)
	_ = bringsAbout(condition.FullSoon, fullSoon, withWay(1, fullSoon))
	_ = bringsAbout(condition.AtQuota, atQuota, withWay(1, atQuota))
	_ = bringsAbout(condition.OldBytes, oldBytes)
	_ = bringsAbout(condition.NoCompaction, noCompaction)
	_ = bringsAbout(condition.Retained, retained)
	_ = bringsAbout(condition.FreeSpace, freeSpace)
)

// withWay returns the same situation for another way, which may lose what it names.
func withWay(way int, arrange func(*testing.T) situation) func(*testing.T) situation {
	return func(t *testing.T) situation {
		s := arrange(t)
		s.way, s.keepsKeys = way, false
		return s
	}
}

func diskLow(t *testing.T) situation { return crowdedDisk(t, 5e6) }

func diskFull(t *testing.T) situation {
	s := crowdedDisk(t, 0)
	s.fill()
	return s
}

func slowDisk(t *testing.T) situation {
	proxy, err := pg.StartProxy(pg.Run(t, pg.Options{}))
	assert.OK(t, err)
	t.Cleanup(func() { proxy.Close() })
	s := serve(t, "--datastore="+proxy.URL("postgres"))
	proxy.Delay(60 * time.Millisecond)
	s.put("k", 12)
	return situation{server: s, byHand: func() {
		proxy.Delay(0)
		s.pass(6 * time.Minute)
	}}
}

// smallQuota has room for 100 values.
const smallQuota = "--quota-backend-bytes=5000000"

func noSpace(t *testing.T) situation {
	s := serve(t, smallQuota)
	s.fill()
	s.awaitText(condition.NoSpace, `of which the key "k" has`)
	return situation{server: s, keepsKeys: true}
}

// fullOfLiveKeys leaves a store in which keelson reclaim alone frees nothing.
func fullOfLiveKeys(t *testing.T) situation {
	s := serve(t, smallQuota)
	for i := 0; len(s.state().Errors) == 0; i++ {
		_, _ = s.tryPut(fmt.Sprint("large/", i)) // the status shows the alarm
	}
	s.awaitText(condition.NoSpace, `of which the prefix "large/" has`)
	return situation{server: s, keepsKeys: true}
}

func nearlyFull(t *testing.T) situation {
	s := serve(t)
	s.put("k", 100)
	size := s.start().ready().state().DbSize
	return situation{server: s.start(fmt.Sprint("--quota-backend-bytes=", size*100/95)).ready(), keepsKeys: true}
}

func fullSoon(t *testing.T) situation {
	s := serve(t, smallQuota)
	s.pass(2 * time.Minute)
	s.put("k", 10)
	return situation{server: s, hands: operator.Hands{remedy.ActionRun: func(step remedy.Step, _ string) {
		paste(t, step.Words.String())
		s.pass(2 * time.Minute) // the operator has stopped the client
	}}}
}

func atQuota(t *testing.T) situation {
	s := serve(t)
	s.mustRun("quota", "set", "a/", "--keys=1", "--bytes=1MB", "--write-rate=10MB/s", "--each")
	s.put("a/b/k", 1)
	return situation{server: s, hands: operator.Hands{remedy.ActionDeleteKeys: func(step remedy.Step, _ string) {
		prefix, err := strconv.Unquote(step.Target)
		assert.OK(t, err)
		s.mustRun("del", "--prefix", prefix)
	}}}
}

func oldBytes(t *testing.T) situation {
	s := serve(t, smallQuota)
	s.put("a/k", 40)
	s.put("a/other", 2)
	s.awaitText(condition.OldBytes, `of which the key "a/k" has`)
	return situation{server: s, keepsKeys: true}
}

func noCompaction(t *testing.T) situation {
	s := oldBytes(t)
	s.pass(20 * time.Minute)
	return s
}

func retained(t *testing.T) situation {
	s := serve(t, smallQuota, "--history-retention=1h")
	s.compact(s.put("k", 60))
	return situation{server: s, keepsKeys: true, byHand: func() { s.start(smallQuota, "--history-retention=0").ready() }}
}

func freeSpace(t *testing.T) situation {
	s := serve(t, smallQuota, "--history-retention=0")
	s.compact(s.put("k", 60))
	return situation{server: s, keepsKeys: true}
}
