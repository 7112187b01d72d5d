package takeover

import (
	"context"
	"errors"
	"fmt"
	"os"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
)

// store scrubs each value as soon as it is superseded.
type store struct {
	index  *mvcc.Index
	values map[int64][]byte
}

func (s *store) put(key, value string) {
	if v := s.index.Get(key, s.index.Rev); v != nil {
		delete(s.values, v.Position)
	}
	b, _ := mvcc.Evaluate(s.index, mvcc.Env{}, []any{&pb.PutRequest{Key: []byte(key), Value: []byte(value)}})
	s.index = b.Index(drivers.End{Position: s.index.End.Position + 1})
	s.values[s.index.End.Position] = []byte(value)
}

func (s *store) read(_ context.Context, positions []int64) (values [][]byte, _ error) {
	for _, p := range positions {
		if s.values[p] == nil {
			return nil, drivers.ErrScrubbed
		}
		values = append(values, s.values[p])
	}
	return values, nil
}

// write fills a new file. It calls meanwhile before each read of values.
func (s *store) write(t *testing.T, d kinetest.Database, meanwhile func()) error {
	assert.OK(t, os.WriteFile(d.File, nil, 0o600))
	file, err := kinetable.OpenKept(t.Context(), d.File)
	assert.OK(t, err)
	defer file.Close()
	source := keptSource{Index: func() *mvcc.Index { return s.index }, Values: func(ctx context.Context, positions []int64) ([][]byte, error) {
		meanwhile()
		return s.read(ctx, positions)
	}}
	return file.Update(t.Context(), kinetable.Marks{}, func(u *kinetable.Update) error {
		assert.OK(t, u.Clear())
		_, err := writeKept(t.Context(), u, source, nil)
		return err
	})
}

// A long update must end although compactions overtake it, and must leave one whole state.
func TestValuesAreScrubbedMeanwhile(t *testing.T) {
	s := &store{index: mvcc.NewIndex(), values: map[int64][]byte{}}
	for i := range 3000 {
		s.put(fmt.Sprint("/", i), "old")
	}
	d := kinetest.File(t)
	changes := []string{"/2999", "/0", "/1500"} // /0 has been written when it changes
	assert.OK(t, s.write(t, d, func() {
		if len(changes) > 0 {
			s.put(changes[0], "new")
			changes = changes[1:]
		}
	}))
	assert.Equal(t, d.Query(t, "SELECT count(*), sum(CAST(value AS TEXT) = 'new'), (SELECT revision FROM keelson_file) FROM kine"), "3000|3|3004")
	assert.OK(t, verifyKept(t.Context(), d.File))

	// A live key without a value is an error, and no reason to leave the key out.
	delete(s.values, s.index.End.Position)
	assert.Equal(t, errors.Is(s.write(t, kinetest.File(t), func() {}), drivers.ErrScrubbed), true)
}

func TestVerifyFindsEachChange(t *testing.T) {
	s := &store{index: mvcc.NewIndex(), values: map[int64][]byte{}}
	s.put("/a", "v")
	s.put("/b", "v")
	for _, change := range []string{
		"UPDATE kine SET value = 'w' WHERE id = 2", "UPDATE kine SET create_revision = 2", "UPDATE kine SET deleted = 1 WHERE id = 2",
		"DELETE FROM kine WHERE id = 2", "INSERT INTO kine (id, deleted) VALUES (9, 0)", "UPDATE keelson_keys SET version = 2",
		"DELETE FROM keelson_keys WHERE id = 3", "INSERT INTO keelson_leases VALUES (1, 1)", "INSERT INTO keelson_settings VALUES (9, 13, x'00')",
	} {
		d := kinetest.File(t)
		assert.OK(t, s.write(t, d, func() {}))
		assert.OK(t, verifyKept(t.Context(), d.File))
		for _, op := range []string{"insert", "update", "delete"} {
			d.Query(t, "DROP TRIGGER keelson_block_"+op)
		}
		d.Query(t, change)
		if err := verifyKept(t.Context(), d.File); !errors.Is(err, kinetable.ErrChecksum) {
			t.Errorf("after %s, Verify returns %v", change, err)
		}
	}
}
