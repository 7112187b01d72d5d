package migrate

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// A member that lagged has a consistent database and log, so nothing in its directory shows the missing writes.
func TestOneMemberOfEtcdIsALoss(t *testing.T) {
	for _, members := range [][]etcdfile.Member{{{ID: 1}}, {{ID: 1}, {ID: 2}, {ID: 3}}} {
		meta, dir := etcdfile.Meta{Compact: -1, Members: members}, t.TempDir()
		database, snapshot := filepath.Join(dir, etcdDatabase), smallFile(t, meta)
		assert.OK(t, errors.Join(os.MkdirAll(filepath.Dir(database), 0o700), os.Rename(smallFile(t, meta), database), etcdfile.AppendHash(snapshot)))
		for from, ofMember := range map[Place]bool{{Kind: EtcdDir, Where: dir}: true, {Kind: Snapshot, Where: database}: true, {Kind: Snapshot, Where: snapshot}: false} {
			o := Options{From: from, To: targets(t.TempDir())[0], IgnoreWAL: from.Kind == EtcdDir, Logger: quiet()}
			if ofMember && len(members) > 1 {
				if _, err := Run(t.Context(), o); !errors.Is(err, ErrLoss) || !strings.Contains(err.Error(), "one of 3 members") {
					t.Fatalf("%v: got %v, want a refusal", from, err)
				}
				o.Accept = true
			}
			mustRun(t, o)
		}
	}
}
