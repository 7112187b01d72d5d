package ship

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Only the server in charge reports the conditions of the continuous backup. Their causes are in the place, so the next server in charge
// finds them again.

// reviewBuried reports the timelines with writes that the store lacks. The index must be newer than the listing. Its lineage replaces
// that of the server's own timeline, which may lag.
//
// It first stores in notes what only this server's log can prove. A restore has no log, and must come to the same result.
func (s *Shipper) reviewBuried(ctx context.Context, store *archive.StoreBackup, own *archive.Timeline, ix *mvcc.Index) error {
	if err := s.noteClones(ctx, store, ix); err != nil {
		return err
	}
	own.Lineage = ix.Lineage()
	for _, t := range store.Buried(own) {
		// The timeline only looks buried if the log has its end.
		if !t.Noted(archive.Contained) && s.logContinues(ctx, t.End(), ix) == nil {
			if err := s.note(ctx, t, store.NewNote(t, archive.Contained)); err != nil {
				return err
			}
		}
	}
	buried := store.Buried(own)
	if len(buried) == 0 {
		s.opts.Conditions.Clear(condition.BuriedWrites)
		return nil
	}
	first := buried[0]
	text := own.Lineage.LossTo(first.Lineage).In("timeline "+first.ID.String()+" of the backup") + ". It reaches " + first.Reached.String()
	if len(buried) > 1 {
		text += ". More writes are buried in " + archive.DescribeLacked(own.Lineage, buried[1:])
	}
	c := condition.Condition{Name: condition.BuriedWrites, Text: text}
	if s.opts.Buried != nil {
		c.Plan = s.opts.Buried(store.ID, first.ID)
	}
	s.opts.Conditions.Set(c)
	return nil
}

// reportRival reports that another timeline was the newest one a short while ago.
func (s *Shipper) reportRival(store *archive.StoreBackup, other *archive.Timeline) {
	s.update(func(st *state) { st.rival = true })
	c := condition.Condition{
		Name: condition.BackupRival,
		Text: fmt.Sprintf("another server writes a diverged copy of this store (%s) to the same destination, or did so until recently: %s",
			store.ID, archive.Describe([]*archive.Timeline{other})),
	}
	if s.opts.Rival != nil {
		c.Plan = s.opts.Rival(s.opts.Place.String())
	}
	s.opts.Conditions.Set(c)
}

// EncryptionPlan returns the plan for a server that has no recipient, although the backup is encrypted.
func EncryptionPlan() remedy.Plan {
	recipient := remedy.Set("backup-recipient", "PUBLIC_KEY")
	return remedy.Do(recipient, remedy.Restart()).
		OrIf("new backups need no encryption", remedy.Set("backup-unencrypted", "true"), remedy.Restart())
}

func (s *Shipper) endRival() {
	s.update(func(st *state) { st.rival = false })
	s.opts.Conditions.Clear(condition.BackupRival)
}

// endReports is called while this server is not in charge.
func (s *Shipper) endReports() {
	s.endRival()
	s.opts.Conditions.Clear(condition.BuriedWrites)
	s.opts.Conditions.Clear(condition.BackupUnencrypted)
}

// checkEncryption returns an error if this server has no recipient, although the backup was encrypted. Otherwise a forgotten flag would
// upload the secrets in plain text. The store and the server's own timeline may be nil.
//
// A store without a backup follows the other stores of the place, because it may be one of them, restored from a snapshot. If the place has
// no store, it follows the snapshots.
func (s *Shipper) checkEncryption(ctx context.Context, catalog *archive.Catalog, store *archive.StoreBackup, own *archive.Timeline) (err error) {
	encrypted, what := false, "the continuous backup is"
	switch {
	case len(s.opts.Recipients) > 0 || s.opts.Unencrypted:
	case own != nil:
		encrypted = own.Encrypted()
	case store != nil:
		encrypted = store.Encrypted()
	case len(catalog.Stores) > 0 || s.opts.SnapshotsEncrypted == nil:
		encrypted = slices.ContainsFunc(catalog.Stores, (*archive.StoreBackup).Encrypted)
	default:
		what = "the snapshots in the destination are"
		if encrypted, err = s.opts.SnapshotsEncrypted(ctx); err != nil {
			return err
		}
	}
	if !encrypted {
		s.opts.Conditions.Clear(condition.BackupUnencrypted)
		return nil
	}
	c := condition.Condition{
		Name: condition.BackupUnencrypted,
		Text: what + " encrypted, but this server has no key to encrypt for, so it uploads nothing",
		Plan: EncryptionPlan(),
	}
	s.opts.Conditions.Set(c)
	return c
}

// stats has the numbers that only reports need.
type stats struct {
	oldest, newest         time.Time
	rival                  bool
	failure                error // of the last step
	gaps, failures         int64
	logged                 int64
	logs, bases, mergeSize int64 // uploaded bytes
}

func (st *stats) count(o *archive.Object) {
	switch {
	case o.Kind == archive.KindBase:
		st.bases += o.Size
	case o.Kind == archive.KindLog && o.Number == 0:
		st.logs += o.Size
	case o.Kind == archive.KindLog:
		st.mergeSize += o.Size
	}
}

// unsafe returns the age of the oldest change that the backup may lack.
func (s *Shipper) unsafe(st *state) time.Duration {
	if st.caughtUp(s.source.Store.Index()) {
		return 0
	}
	return time.Since(st.safeAt) + st.hiddenIfFailing()
}

// hiddenIfFailing returns how far the last upload was behind the relaxed writes. While the uploads work, that delay is by design, and must
// not count as an overdue upload. But an outage of the place loses those writes too.
func (st *state) hiddenIfFailing() time.Duration {
	if st.failure == nil {
		return 0
	}
	return st.hidden
}

// Progress returns the last time at which the backup had every change, and whether the last upload failed. The time is zero if
// nothing has measured it. Only the server in charge knows either.
func (s *Shipper) Progress() (safeAt time.Time, failing bool) {
	st, now := s.current(), s.wall()
	failing = st.failure != nil
	switch {
	case st.caughtUp(s.source.Store.Index()):
		return now, failing
	case !st.provenAt.IsZero():
		safeAt = now.Add(-time.Since(st.provenAt) - st.hiddenIfFailing())
	case !failing: // the first step will tell; the last object of an idle store may be of any age
		return time.Time{}, false
	}
	if st.newest.After(safeAt) && !st.newest.After(now) && (st.cursor == nil || safeAt.IsZero()) {
		safeAt = st.newest
	}
	return safeAt, failing
}

// Describe implements prometheus.Collector. It describes nothing, because the set of metrics changes with the leadership.
func (s *Shipper) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (s *Shipper) Collect(out chan<- prometheus.Metric) {
	const prefix = "keelson_backup_continuous_"
	put := func(kind prometheus.ValueType, name, help string, value float64) {
		out <- prometheus.MustNewConstMetric(prometheus.NewDesc(prefix+name, help, nil, nil), kind, value)
	}
	flag := func(name, help string, on bool) {
		value := 0.0
		if on {
			value = 1
		}
		put(prometheus.GaugeValue, name, help, value)
	}
	st, inCharge := s.current(), s.source.InCharge()
	flag("shipping", "Whether this server writes the continuous backup: 1 is yes, 0 is no.", inCharge)
	flag("rival", "Whether another server runs a diverged copy of this store and backs it up to the same destination: 1 is yes, 0 is no.", st.rival && inCharge)
	if inCharge {
		put(prometheus.GaugeValue, "unsafe_seconds", "The lag of the continuous backup: the age of the oldest change that may not be uploaded yet. While the uploads work, a relaxed write counts only once it is on the disk. Only the server that writes the backup exports it.", s.unsafe(&st).Seconds())
	}
	if !st.oldest.IsZero() {
		put(prometheus.GaugeValue, "oldest_timestamp_seconds", "The Unix time of the oldest point in time that can be restored.", float64(st.oldest.UnixMilli())/1e3)
	}
	put(prometheus.CounterValue, "gaps_total", "The total number of gaps in the continuous backup. A gap arises when the store discards compacted history that has not been uploaded yet.", float64(st.gaps))
	put(prometheus.CounterValue, "failures_total", "The total number of failed attempts to upload, list, merge or remove objects of the continuous backup.", float64(st.failures))
	put(prometheus.CounterValue, "logged_bytes_total", "The total size of the uploaded log entries, before compression.", float64(st.logged))
	uploaded := prometheus.NewDesc(prefix+"uploaded_bytes_total", "The total size of the uploaded objects, by kind.", []string{"kind"}, nil)
	for kind, size := range map[string]int64{"log": st.logs, "base": st.bases, "merge": st.mergeSize} {
		out <- prometheus.MustNewConstMetric(uploaded, prometheus.CounterValue, float64(size), kind)
	}
}
