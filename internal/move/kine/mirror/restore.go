package mirror

import (
	"context"

	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Restore passes the keys of a kept file to r, and returns the file's settings and leases. The caller must discard the keys after an
// error. A lease gets its whole TTL again, as under kine.
func Restore(ctx context.Context, file *kinetable.DB, r *mvcc.Restorer) (Settings, error) {
	kept, err := file.ReadKept(ctx, func(k *kinetable.KeptKey) error {
		v := mvcc.Version{Main: k.Main, Sub: k.Sub, Create: k.Create, Count: k.Version, Lease: k.Lease.ID, Size: int32(len(k.Value))}
		return r.Put(k.Name, &v, k.Value)
	})
	if err != nil {
		return Settings{}, err
	}
	s, err := DecodeSettings(kept.Header, kept.Settings)
	if err != nil {
		return s, err
	}
	for _, l := range kept.Leases {
		s.Leases = append(s.Leases, mvcc.Lease{ID: l.ID, TTL: l.TTL})
	}
	return s, nil
}

// Verify reads a whole kept file. It returns kinetable.ErrChecksum or kinetable.ErrDamaged if Restore would.
func Verify(ctx context.Context, path string) error {
	file, err := kinetable.Open(ctx, kinetable.SQLite, path)
	if err != nil {
		return err
	}
	defer file.Close()
	_, err = file.ReadKept(ctx, func(*kinetable.KeptKey) error { return nil })
	return err
}
