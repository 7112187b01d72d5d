package audit

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The code below compares the live keys of a backup with those of a server. HashKV cannot do that: it covers the history, which a base lacks.

// Comparison says how a backup and a server compare. Scripts read its JSON.
type Comparison struct {
	Outcome    Outcome `json:"comparison"`
	Revision   int64   `json:"revision,omitempty"`
	BackupHash string  `json:"backup_hash,omitempty"`
	ServerHash string  `json:"server_hash,omitempty"`
	Key        string  `json:"key,omitempty"`
	KeyBase64  []byte  `json:"key_base64,omitempty"`
	Text       string  `json:"text"`
	// related is set if some keys are equal. Otherwise the server is probably that of another store.
	related bool
}

// keySums has a SHA-256 for each live key. It covers the key, the value, both revisions, the version and the lease.
type keySums map[string][sha256.Size]byte

func (s keySums) add(key string, v *mvcc.Version, value []byte) error {
	s[key] = sha256.Sum256(mvcc.AppendKeyValue(nil, key, v, value))
	return nil
}

func (s keySums) hash() string {
	h := sha256.New()
	for _, key := range slices.Sorted(maps.Keys(s)) {
		sum := s[key]
		h.Write(sum[:])
	}
	return fmt.Sprintf("%.8x", h.Sum(nil))
}

func (c *verifier) compareKeys(ctx context.Context, st *archive.StoreBackup) (k Comparison, _ error) {
	conn, status, err := c.Connect(ctx)
	if err != nil {
		return k, err
	}
	defer conn.Close()
	view, err := st.Open(ctx, archive.OpenOptions{At: archive.Moment{Timeline: c.Timeline}, Identities: c.Identities})
	if err != nil {
		return k, err
	}
	defer view.Close()
	for _, note := range view.Notes {
		c.Observer.Note(note)
	}
	rev, now := view.At.Revision, status.GetHeader().GetRevision()
	c.Observer.Status("reading the server's keys")
	served, err := readSums(ctx, pb.NewKVClient(conn), rev)
	switch {
	case errors.Is(rpctypes.Error(err), rpctypes.ErrCompacted):
		return k, fmt.Errorf("the backup ends at %s, which the server has compacted. It is at revision %d. Try again. If that does not help, the backup is behind, or is of another store", view.At, now)
	case errors.Is(rpctypes.Error(err), rpctypes.ErrFutureRev):
		return Comparison{Outcome: Different, Revision: rev, Text: fmt.Sprintf("it is at revision %d, but the backup reaches %s. It is another store, or it has lost writes", now, view.At)}, nil
	case err != nil:
		return k, fmt.Errorf("read all keys of the server: %w", etcdclient.PlainError(err))
	}
	c.Observer.Status("reading the backup's keys")
	ix, err := view.Index(ctx)
	if err != nil {
		return k, err
	}
	saved := keySums{}
	if err := view.Live(ctx, ix, saved.add); err != nil {
		return k, err
	}
	k = compareSums(saved, served, view.At)
	if k.Outcome == Equal && now > rev {
		k.Text += fmt.Sprintf(". The server is %s further", human.Count(now-rev, "revision"))
	}
	return k, nil
}

const (
	// A page has about pageBytes, judged by the page before it.
	firstPageKeys, maxPageKeys = 16, 1000
	pageBytes                  = 8 << 20
)

// readSums reads all keys of a server at a revision, in pages.
func readSums(ctx context.Context, kv pb.KVClient, rev int64) (keySums, error) {
	sums := keySums{}
	r := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Revision: rev, Limit: firstPageKeys}
	for {
		page, err := kv.Range(ctx, r)
		if err != nil {
			return nil, err
		}
		size := int64(1)
		for _, kv := range page.Kvs {
			_ = sums.add(string(kv.Key), &mvcc.Version{Main: kv.ModRevision, Create: kv.CreateRevision, Count: kv.Version, Lease: kv.Lease}, kv.Value)
			size += int64(len(kv.Key) + len(kv.Value))
		}
		if !page.More || len(page.Kvs) == 0 {
			return sums, nil
		}
		r.Key = append(slices.Clip(page.Kvs[len(page.Kvs)-1].Key), 0)
		r.Limit = min(max(r.Limit*pageBytes/size, 1), maxPageKeys)
	}
}

func compareSums(saved, served keySums, at archive.Point) Comparison {
	k := Comparison{Outcome: Equal, Revision: at.Revision, BackupHash: saved.hash(), ServerHash: served.hash()}
	var different []string
	equal := 0
	for key, sum := range saved {
		if served[key] == sum {
			equal++
		} else {
			different = append(different, key)
		}
	}
	for key := range served {
		if _, ok := saved[key]; !ok {
			different = append(different, key)
		}
	}
	if len(different) == 0 {
		k.Text = fmt.Sprintf("%s equal at %s, with the hash %s", human.Agree(equal, "key is", "keys are"), at, k.BackupHash)
		return k
	}
	k.Outcome, k.Key, k.related = Different, slices.Min(different), equal > 0
	k.KeyBase64 = human.BinaryKey([]byte(k.Key))
	how := "has another value, revision or lease"
	if _, ok := saved[k.Key]; !ok {
		how = "is only on the server"
	} else if _, ok := served[k.Key]; !ok {
		how = "is only in the backup"
	}
	k.Text = fmt.Sprintf("%s at %s. The first is %s, which %s", human.Agree(len(different), "key differs", "keys differ"), at, human.PrintableName(k.Key), how)
	if equal == 0 {
		k.Text += ". No key is equal, so this is probably another store"
	}
	return k
}

// The code below finds out whether a backup keeps up with its server.

const (
	// uploadTime is added to two of the server's intervals for the default of --max-lag. unnotedInterval stands in for an unknown interval.
	uploadTime, unnotedInterval = 10 * time.Second, time.Minute
	// lagListings is how often the place is listed within that time.
	lagListings = 10
	// A snapshot may be as old as two of the longest pause between the others, and at least minSnapshotLag. A single one has no such pause.
	minSnapshotLag, onlySnapshotLag = time.Minute, 48 * time.Hour
)

// awaitUploads waits for the continuous backup to reach the server's present revision, and returns its newest listing. If that takes too
// long, lag says so. It compares no clocks.
func (c *verifier) awaitUploads(ctx context.Context, st *archive.StoreBackup) (_ *archive.StoreBackup, lag string, _ error) {
	if c.Timeline != "" { // the server may write another one
		return st, "", nil
	}
	conn, status, err := c.Connect(ctx)
	if err != nil {
		return st, "", err
	}
	conn.Close() // its login may expire during the wait
	served, began := status.GetHeader().GetRevision(), time.Now()
	settings, _ := st.Timelines[0].Settings()
	limit := cmp.Or(c.MaxLag, 2*cmp.Or(settings.Interval, unnotedInterval)+uploadTime)
	for listed, waited := began, false; st.Timelines[0].Reached.Revision < served; waited = true {
		if listed.Sub(began) >= limit {
			return st, fmt.Sprintf("it had revision %d more than %v ago, and the backup still ends at %s", served, limit, st.Timelines[0].Reached), nil
		}
		if waited {
			c.Observer.Status(fmt.Sprintf("waiting up to %v for the upload of revision %d", limit, served))
			if !wait.Sleep(ctx, min(limit/lagListings, uploadTime)) {
				return st, "", ctx.Err()
			}
		}
		listed = time.Now()
		catalog, err := archive.List(ctx, c.Place)
		if err != nil {
			return st, "", err
		}
		st = cmp.Or(catalog.Store(st.ID), st)
	}
	return st, "", nil
}

// compareSnapshots is for --snapshots-only. The server's last snapshot must have all writes, or be recent.
func (c *verifier) compareSnapshots(ctx context.Context, all []destination.Snapshot) error {
	conn, status, err := c.Connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	h := status.GetHeader()
	own := slices.DeleteFunc(slices.Clone(all), func(b destination.Snapshot) bool {
		return b.Cluster != h.GetClusterId() || b.Mark != "" || b.Revision > h.GetRevision()
	})
	if len(own) == 0 {
		c.behind("the destination has no snapshot of its current history")
		return nil
	}
	var limit time.Duration
	for i, b := range own[1:] {
		if !walltime.Undated(own[i].Time.UnixMilli(), b.Time.UnixMilli()) {
			limit = max(limit, minSnapshotLag, 2*b.Time.Sub(own[i].Time))
		}
	}
	limit = cmp.Or(c.MaxLag, limit.Round(time.Second), onlySnapshotLag)
	c.result.Server = Recent
	if last := own[len(own)-1]; last.Revision < h.GetRevision() && c.Machine.Now().Sub(last.Time).Abs() > limit {
		c.behind(fmt.Sprintf("it is at revision %d, and its last snapshot %s is not of the last %v", h.GetRevision(), last.Name(), limit))
	}
	return nil
}

func (c *verifier) behind(text string) {
	c.result.Server = Ahead
	c.Observer.Compared(Comparison{Outcome: Ahead, Text: text})
}
