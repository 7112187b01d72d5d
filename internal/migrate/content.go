package migrate

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"hash"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"cmp"

	"github.com/keelson-io/keelson/internal/etcdfile"
)

// Content summarizes a store's data. The plan of a migration is based on this summary.
type Content struct {
	Revision int64 `json:"revision"`
	Compact  int64 `json:"compact"` // -1 if never compacted
	Rows     int64 `json:"rows"`    // rows in the retained history, including bump markers (see etcdfile.Row.Marker)
	Keys     int64 `json:"keys"`    // live keys
	Bytes    int64 `json:"bytes"`   // total size of all rows
	Leases   int64 `json:"leases"`
	Users    int64 `json:"users"`
	Roles    int64 `json:"roles"`
	Alarms   int64 `json:"alarms"`
	// Largest is the size of the largest key with its value.
	Largest int64 `json:"-"`

	hash     string
	shared   int64 // changes that have the same revision as the previous change
	quotas   int
	versions int64 // changes with a version above 1, which kine cannot represent
	auth     bool
	live     map[string]etcdfile.Revision // the last change of each live key
	leases   map[int64]int64              // the TTL of each lease
	spent    bool                         // some lease has used part of its TTL
}

func (c *Content) digest() Digest {
	return Digest{Revision: c.Revision, Rows: c.Rows, Keys: c.Keys, Hash: c.hash}
}

// authAndAlarms returns the plan's lines for users, roles and alarms. A migration copies either all three or none, depending on the target.
func (c *Content) authAndAlarms() (lines []string) {
	if c.Users+c.Roles > 0 {
		lines = append(lines, "users and roles")
	}
	if c.Alarms > 0 {
		lines = append(lines, "alarms")
	}
	return lines
}

// summarize scans f once, and keeps all live keys in memory.
func (m *migration) summarize(ctx context.Context, step string, f *etcdfile.File) (*Content, error) {
	meta := f.Meta()
	c := &Content{
		Revision: meta.Revision, Compact: meta.Compact, Leases: int64(len(meta.Leases)), Users: int64(len(meta.Auth.Users)), Roles: int64(len(meta.Auth.Roles)),
		Alarms: int64(len(meta.Alarms)), quotas: len(meta.Quotas), auth: meta.Auth.Enabled, live: map[string]etcdfile.Revision{}, leases: map[int64]int64{},
	}
	for _, l := range meta.Leases {
		c.leases[l.ID] = l.TTL
		c.spent = c.spent || l.Remaining > 0
	}
	h := sha256.New()
	var last int64
	err := m.eachRow(ctx, step, f, func(row *etcdfile.Row) error {
		c.Rows++
		c.Bytes += int64(len(row.KeyValue))
		// Count the changes that share a revision. Leave out a tombstone at the compact revision, because only watches need it.
		if !row.Tombstone || row.Main > meta.Compact {
			if row.Main == last {
				c.shared++
			}
			last = row.Main
		}
		hashRow(h, row)
		return withChange(row, c.add)
	})
	if err != nil {
		return nil, err
	}
	c.Keys = int64(len(c.live))
	if err := hashMeta(h, meta); err != nil {
		return nil, err
	}
	c.hash = hex.EncodeToString(h.Sum(nil))
	return c, nil
}

// add counts a change of a key.
func (c *Content) add(row *etcdfile.Row, kv *mvccpb.KeyValue) error {
	if row.Tombstone {
		delete(c.live, string(kv.Key))
		return nil
	}
	c.Largest = max(c.Largest, int64(len(kv.Key)+len(kv.Value)))
	if kv.Version > 1 {
		c.versions++
	}
	c.live[string(kv.Key)] = row.Revision
	return nil
}

// isLive reports whether a change is the last one of a key that exists.
func (c *Content) isLive(row *etcdfile.Row, kv *mvccpb.KeyValue) bool {
	return c.live[string(kv.Key)] == row.Revision
}

// progressRows is the number of rows between two reports of the progress.
const progressRows = 256

// eachRow calls fn with each row of f, and reports the progress of a step. It stops at the first error, or when ctx ends.
func (m *migration) eachRow(ctx context.Context, step string, f *etcdfile.File, fn func(*etcdfile.Row) error) error {
	var done int64
	for row, err := range f.Rows() {
		if err == nil && done%progressRows == 0 {
			m.Progress(step, done, f.RowCount())
			err = ctx.Err()
		}
		if err == nil {
			err = fn(&row)
		}
		if err != nil {
			return err
		}
		done++
	}
	return nil
}

// eachLive calls fn with the last change of each key that exists at the end of f, in the order of the revisions.
func (m *migration) eachLive(ctx context.Context, f *etcdfile.File, fn func(*etcdfile.Row, *mvccpb.KeyValue) error) error {
	c, err := m.summarize(ctx, "reading the source", f)
	if err != nil {
		return err
	}
	return changes(ctx, f, func(row *etcdfile.Row, kv *mvccpb.KeyValue) error {
		if !c.isLive(row, kv) {
			return nil
		}
		return fn(row, kv)
	})
}

// changes calls fn with each change of a key in f. It stops at the first error, or when ctx ends.
func changes(ctx context.Context, f *etcdfile.File, fn func(*etcdfile.Row, *mvccpb.KeyValue) error) error {
	return f.VisitRows(func(row etcdfile.Row, _ int64) error { return cmp.Or(withChange(&row, fn), ctx.Err()) })
}

// withChange decodes a row, and passes it to fn. It skips a marker, which changes no key.
func withChange(row *etcdfile.Row, fn func(*etcdfile.Row, *mvccpb.KeyValue) error) error {
	if row.Marker() {
		return nil
	}
	var kv mvccpb.KeyValue
	if err := proto.Unmarshal(row.KeyValue, &kv); err != nil {
		return fmt.Errorf("the row of revision %v: %w", row.Revision, err)
	}
	return fn(row, &kv)
}

func hashRow(h hash.Hash, row *etcdfile.Row) {
	var head [25]byte
	binary.BigEndian.PutUint64(head[0:], uint64(row.Main))
	binary.BigEndian.PutUint64(head[8:], uint64(row.Sub))
	binary.BigEndian.PutUint64(head[16:], uint64(len(row.KeyValue)))
	if row.Tombstone {
		head[24] = 1
	}
	h.Write(head[:])
	h.Write(row.KeyValue)
}

// hashMeta adds the metadata to h. It leaves out members and Raft state, which differ between source and target.
func hashMeta(h hash.Hash, m *etcdfile.Meta) error {
	fmt.Fprintf(h, "compact %d revision %d auth %v %d\n", max(m.Compact, 0), m.Revision, m.Auth.Enabled, max(m.Auth.Revision, 1))
	var lines []string
	for _, l := range m.Leases {
		lines = append(lines, fmt.Sprintf("lease %d %d %d", l.ID, l.TTL, l.Remaining))
	}
	for _, a := range m.Alarms {
		lines = append(lines, fmt.Sprintf("alarm %d %d", a.MemberID, a.Alarm))
	}
	for _, q := range m.Quotas {
		lines = append(lines, fmt.Sprintf("quota %x", q))
	}
	message := func(kind string, msg proto.Message) error {
		b, err := proto.MarshalOptions{Deterministic: true}.Marshal(msg)
		lines = append(lines, fmt.Sprintf("%s %x", kind, b))
		return err
	}
	for _, u := range m.Auth.Users {
		if err := message("user", u); err != nil {
			return err
		}
	}
	for _, r := range m.Auth.Roles {
		if err := message("role", r); err != nil {
			return err
		}
	}
	slices.Sort(lines)
	for _, line := range lines {
		fmt.Fprintln(h, line)
	}
	return nil
}
