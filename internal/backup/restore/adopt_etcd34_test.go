package restore

import (
	"errors"
	"testing"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/test/kit/etcd34"
)

// After a clean stop, the log of etcd 3.4 is ahead of its database. Adopt must refuse only if the database lacks a change.
func TestAdoptEtcd34(t *testing.T) {
	for name, want := range map[string]error{"clean-empty": nil, "clean-alarm-list": nil, "clean-leases": nil, "killed-put": etcdfile.ErrBehind, "killed-grant": etcdfile.ErrBehind} {
		if err := Adopt(t.Context(), options(t, etcd34.Dir(t, name), "a"), discard()); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", name, err, want)
		}
	}
}
