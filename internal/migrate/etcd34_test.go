package migrate

import (
	"errors"
	"testing"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/test/kit/etcd34"
)

// After a clean stop, the log of etcd 3.4 is ahead of its database. The migration must refuse only if the database lacks a change.
func TestEtcd34(t *testing.T) {
	for name, want := range map[string]error{
		"clean-empty": nil, "clean-alarm-list": nil, "clean-leases": nil, "clean-compaction": nil, "clean-no-change": nil, "clean-users": nil,
		"killed-put": etcdfile.ErrBehind, "killed-txn": etcdfile.ErrBehind, "killed-grant": etcdfile.ErrBehind, "killed-revoke": etcdfile.ErrBehind,
	} {
		if _, err := Run(t.Context(), toSnapshot(t, Place{Kind: EtcdDir, Where: etcd34.Dir(t, name)})); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", name, err, want)
		}
	}
}
