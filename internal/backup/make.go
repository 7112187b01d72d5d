package backup

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
)

var (
	// ErrAltered means that a stored backup differs from its snapshot.
	ErrAltered = errors.New("backup: the stored backup differs from the snapshot that was sent")
	// ErrFutureBackups means that some backups have a higher revision than the new backup, or a future time. Such backups are retained.
	// A higher revision occurs after a restore, or if two clusters with the same ID share a target.
	ErrFutureBackups = errors.New("backup: some backups have a higher revision or a time in the future, so they are not removed. Perhaps another store uses this destination too, or the clock was wrong")
)

// Snapshot is the content of a new backup.
type Snapshot struct {
	io.ReadCloser
	// Size is the length in bytes. Revision is the last revision in the snapshot.
	Size, Revision int64
	// Lineage is that of the snapshot's store. Optional.
	Lineage *lineage.Lineage
	// Taken dates the backup. The snapshot has every write that was acknowledged by then. The default is Maker.Now.
	Taken time.Time
}

// Made is the result of a successful backup.
type Made struct {
	destination.Snapshot
	// Removed lists the old backups that were removed.
	Removed []destination.Snapshot
	// Locked lists the old backups that a lock in the bucket still protects. Their removal is retried after the next backup.
	Locked []destination.Snapshot
	// Former lists the backups from before a restore, with the highest revision first. They stay until they are Accepted.
	Former []destination.Snapshot
	// Left is the error, if any, from removing incomplete or old backups. The new backup is still valid.
	Left error

	sum [sha256.Size]byte // of the stored file
}

// Maker makes backups. Target, Cluster and Now are required.
type Maker struct {
	Target  destination.Target
	Cluster uint64
	Keep    Keep
	// Interval is the usual time between two backups. A much longer gap may be a jump of the clock. If it is 0, the backups suggest one.
	Interval time.Duration
	// Recipients are public keys of age, as for --backup-recipient. If there are any, the backup is encrypted to them.
	Recipients []string
	// Now returns the wall clock time.
	Now func() time.Time
	// Altered names the corrupt backups. If Keep is set, Make removes these backups and does not count them towards Keep.Count.
	Altered []string
	// Progress, if set, is called after each read and each removal.
	Progress func()

	// discarding, if set, is called before Make tries to remove its new backup.
	discarding func(name string)
}

// Sweep removes incomplete backups. Call it before checking free space, because an incomplete backup may be as large as a full one.
func (m *Maker) Sweep(ctx context.Context) error {
	return destination.Cause(ctx, m.Target.Sweep(ctx, m.Cluster))
}

// Make stores a snapshot, verifies it and applies the retention policy. It does not close the snapshot.
func (m *Maker) Make(ctx context.Context, s *Snapshot) (*Made, error) {
	made := &Made{Snapshot: destination.Snapshot{Cluster: m.Cluster, Time: cmp.Or(s.Taken, m.Now()).UTC().Truncate(time.Millisecond), Revision: s.Revision, Size: s.Size}}
	var content io.Reader = s
	made.Encrypted = len(m.Recipients) > 0
	if made.Encrypted {
		var err error
		if content, made.Size, err = encrypted(s, m.Recipients); err != nil {
			return nil, err
		}
	}
	// The lineage is stored first. In the other order, a crash in between would leave a backup that can be judged only by its revision.
	var err error
	if made.Point, err = destination.PutLineage(ctx, m.Target, made.Snapshot, s.Lineage); err != nil {
		return nil, destination.Cause(ctx, err)
	}
	sum, err := m.store(ctx, made.Snapshot, content)
	if err == nil {
		err = m.verify(ctx, made.Snapshot, sum)
	}
	if err != nil {
		discardErr := m.discard(ctx, made.Snapshot, err)
		return nil, errors.Join(err, discardErr)
	}
	copy(made.sum[:], sum)
	made.Left = m.removeOld(ctx, made, s.Lineage)
	return made, nil
}

// MakeWatched calls Sweep and Make, and aborts them if they hang. It does not call m.Progress.
// The argument stall is the longest allowed time without progress. 0 means destination.DefaultStall.
func (m *Maker) MakeWatched(ctx context.Context, s *Snapshot, stall time.Duration) (made *Made, err error) {
	err = destination.Watched(ctx, cmp.Or(stall, destination.DefaultStall), func(ctx context.Context, p *destination.Watchdog) (err error) {
		w := *m
		w.Progress = p.Beat
		sweepErr := w.Sweep(ctx)
		p.Expect(2 * s.Size)
		if made, err = w.Make(ctx, s); err != nil {
			return errors.Join(err, sweepErr)
		}
		made.Left = errors.Join(sweepErr, made.Left)
		return nil
	})
	return made, err
}

// discard removes a corrupt or unreadable backup, so that it is not mistaken for the newest good one.
//
// It keeps a backup whose verification was cancelled, as by a change of the leader. That backup is complete. The next leader may have
// verified it by now, and may rely on it.
func (m *Maker) discard(ctx context.Context, b destination.Snapshot, why error) error {
	onlyCancelled := ctx.Err() != nil && !errors.Is(why, ErrAltered)
	if onlyCancelled {
		return nil
	}
	if m.discarding != nil {
		m.discarding(b.Name())
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanTime)
	defer cancel()
	return destination.RemoveSnapshot(ctx, m.Target, b)
}

// cleanTime is the timeout for removing a bad backup.
const cleanTime = 10 * time.Second

// store writes the content to the target and returns its SHA-256.
func (m *Maker) store(ctx context.Context, b destination.Snapshot, content io.Reader) ([]byte, error) {
	sum := sha256.New()
	r := io.TeeReader(destination.ProgressReader(content, m.progress), sum)
	if err := m.Target.Put(ctx, b, io.LimitReader(r, b.Size)); err != nil {
		return nil, destination.Cause(ctx, err)
	}
	if b.Encrypted {
		// Nobody decrypts the backup here, so nothing else would notice a missing end.
		if n, err := io.Copy(io.Discard, content); err != nil || n > 0 {
			return nil, cmp.Or(err, errUnsent)
		}
	}
	return sum.Sum(nil), nil
}

// verify reads a backup back, and returns ErrAltered unless it has the SHA-256 of the bytes that were sent.
func (m *Maker) verify(ctx context.Context, b destination.Snapshot, sum []byte) error {
	stored, err := m.Target.Open(ctx, b.Name())
	if err != nil {
		return fmt.Errorf("read it back: %w", destination.Cause(ctx, err))
	}
	defer stored.Close()
	read := sha256.New()
	n, err := io.Copy(read, destination.ProgressReader(stored, m.progress))
	if err != nil {
		return fmt.Errorf("read it back: %w", destination.Cause(ctx, err))
	}
	if n != b.Size || !bytes.Equal(read.Sum(nil), sum) {
		return fmt.Errorf("%w: %s", ErrAltered, b.Name())
	}
	return nil
}

// Preview returns what Make would do with a snapshot, if the target has the listed backups. It uses only the snapshot's revision and
// lineage, and may read the lineages of other backups. It knows of no locks.
func (m *Maker) Preview(ctx context.Context, listed []destination.Snapshot, s *Snapshot) *Made {
	made := &Made{Snapshot: destination.Snapshot{Cluster: m.Cluster, Time: m.Now().UTC().Truncate(time.Millisecond), Revision: s.Revision, Encrypted: len(m.Recipients) > 0}}
	if m.Keep == (Keep{}) {
		return made
	}
	v, err := m.decide(ctx, made.Snapshot, s.Lineage, listed)
	made.Removed = v.surplus
	made.Former = v.former
	made.Left = cmp.Or(err, v.aheadError())
	return made
}

// removeOld removes the backups that the retention policy does not keep. The new backup must have been verified.
func (m *Maker) removeOld(ctx context.Context, made *Made, l *lineage.Lineage) error {
	if m.Keep == (Keep{}) {
		return nil
	}
	all, err := m.Target.List(ctx)
	if err != nil {
		return fmt.Errorf("find old backups to remove: %w", destination.Cause(ctx, err))
	}
	v, err := m.decide(ctx, made.Snapshot, l, all)
	if err != nil {
		return err
	}
	if l != nil {
		defer destination.RemoveStrays(ctx, m.Target, made.Cluster, made.Time.Add(-maxClockSkew))
	}
	made.Former = v.former
	var first error
	failed := 0
	for _, old := range v.surplus {
		err := destination.RemoveSnapshot(ctx, m.Target, old)
		switch {
		case err == nil:
			made.Removed = append(made.Removed, old)
		case errors.Is(err, destination.ErrLocked):
			made.Locked = append(made.Locked, old)
		default:
			// The error may affect only this backup. Try the others, unless ctx has ended.
			first = cmp.Or(first, fmt.Errorf("remove %s: %w", old.Name(), destination.Cause(ctx, err)))
			failed++
			if ctx.Err() != nil {
				return first
			}
			continue
		}
		m.progress()
	}
	switch {
	case failed > 1:
		return fmt.Errorf("%w; %d more could not be removed", first, failed-1)
	case first != nil:
		return first
	}
	return v.aheadError()
}

func (m *Maker) progress() {
	if m.Progress != nil {
		m.Progress()
	}
}

// Keep is the retention policy. A backup is retained if Count or For selects it. The zero value retains all backups.
type Keep struct {
	// Count retains this many of the newest backups. 0 disables the rule.
	Count int
	// For is an age limit: backups up to this age are retained. 0 disables the rule.
	For time.Duration
}

// verdict is what a policy says about a cluster's backups. Only the surplus is removed.
type verdict struct {
	// surplus has the corrupt backups, and the old ones that the policy does not retain.
	surplus []destination.Snapshot
	// ahead counts those with writes that the new backup lacks, or a time in the future. They may be newer, or of another store.
	ahead int
	// former has those from before a restore. The new backup may be that of a restore drill, and these may be production's.
	former []destination.Snapshot
}

func (v verdict) aheadError() error {
	if v.ahead == 0 {
		return nil
	}
	return fmt.Errorf("%w (backups: %d)", ErrFutureBackups, v.ahead)
}

// decide returns what the retention policy says about the listed backups, after a new backup with the given lineage was made.
// It removes nothing. It returns a *BuriedError if no backup may be removed.
func (m *Maker) decide(ctx context.Context, made destination.Snapshot, l *lineage.Lineage, listed []destination.Snapshot) (v verdict, _ error) {
	own := ofCluster(m.Cluster, listed)
	slices.SortFunc(own, func(a, b destination.Snapshot) int { return byRevision(b, a) }) // a wrong clock must not decide which are the newest
	store := State{m.Cluster, made.Revision, l}

	// If the store has gone back, for example to an old disk, its new backups would push out those that have the lost writes.
	for i, found := range store.Standings(own) {
		if found.Lacked() && own[i].Mark == destination.Buried { // without the mark, the backup may merely be newer than the one that was made
			return v, &BuriedError{Backup: own[i]}
		}
	}

	// candidates has the backups to which Keep applies, the newest first.
	candidates := []destination.Snapshot{made}
	var accepted []destination.Snapshot
	recalled := store.recallForgotten(ctx, m.Target, own)
	for i, found := range store.standingsWith(own, func(b destination.Snapshot) standing.Observation { return recalled[b.Name()] }) {
		old := own[i]
		datedInFuture := old.Time.After(made.Time.Add(maxClockSkew))
		ofPresentHistory := found == standing.Held || found == standing.Assumed
		switch {
		case found == standing.Accepted:
			accepted = append(accepted, old)
		case old.Name() == made.Name():
		case found.Lacked(), datedInFuture:
			v.ahead++
		case !ofPresentHistory:
			v.former = append(v.former, old)
		case slices.Contains(m.Altered, old.Name()):
			v.surplus = append(v.surplus, old) // a corrupt backup must not count towards Keep.Count
		default:
			candidates = append(candidates, old)
		}
	}
	candidates = append(candidates, accepted...) // they come last, so that they displace no backup of the present history

	for i, age := range m.Keep.ages(candidates, m.Interval) {
		keptByCount := i < max(m.Keep.Count, 1) // the new backup always stays
		keptByAge := m.Keep.For != 0 && age <= m.Keep.For
		if !keptByCount && !keptByAge {
			v.surplus = append(v.surplus, candidates[i])
		}
	}
	return v, nil
}

// pausesInPeriod is how many long gaps between backups add up to Keep.For, at most.
const pausesInPeriod = 8

// ages returns how much older than the first each backup is, as far as the backups between them prove it. usual is Maker.Interval.
//
// If the clock jumped a year ahead, the next backup would make all others look expired. So ages adds up the gaps between the backups, and
// distrusts long ones. A gap of more than twice the usual one is a pause, or a jump of the clock. The longest such gap counts as a usual
// one. Each other counts for a little, so that backups still expire after the schedule has become slower.
//
// The continuous backup has a rule of its own: DESIGN.md in package archive says why.
func (k Keep) ages(line []destination.Snapshot, usual time.Duration) []time.Duration {
	var gaps []time.Duration
	for i, b := range line[1:] {
		gaps = append(gaps, max(line[i].Time.Sub(b.Time), 0))
	}
	if usual == 0 {
		usual = usualGap(gaps)
	}
	longest := slices.Index(gaps, slices.Max(append(gaps, 0)))
	ages := make([]time.Duration, len(line))
	var proven time.Duration
	for i, gap := range gaps {
		switch {
		case gap/2 <= usual:
			proven += gap
		case i == longest:
			proven += usual
		default:
			proven += min(gap, max(usual, k.For/pausesInPeriod))
		}
		// If the clock has gone back in between, the gaps add up to more than the dates say. The lower age is the safe one.
		ages[i+1] = min(proven, line[0].Time.Sub(line[i+1].Time))
	}
	return ages
}

// usualGap guesses the interval of backups that follow no known schedule. One gap alone may be a jump, and so may all above a month.
func usualGap(gaps []time.Duration) time.Duration {
	const month = 32 * 24 * time.Hour
	likely := slices.DeleteFunc(slices.Sorted(slices.Values(gaps)), func(gap time.Duration) bool { return gap > month })
	if len(gaps) < 2 || len(likely) == 0 {
		return 0
	}
	return likely[(len(likely)-1)/2]
}

// longestInterval returns the longest of a schedule's next intervals.
func longestInterval(s Schedule, from time.Time) (longest time.Duration) {
	const enough = 200 // for the weekend of an hourly schedule
	at := s.Next(from)
	for range enough {
		next := s.Next(at)
		if at.IsZero() || next.IsZero() {
			break
		}
		longest = max(longest, next.Sub(at))
		at = next
	}
	return longest
}

// An age file has a header, a nonce, and the content in chunks. Each chunk ends with a tag. Empty content has one chunk.
const ageNonce, ageChunk, ageTag = 16, 64 << 10, 16

// encrypted returns the snapshot as an age file, and the size of that file. It streams, so the size is computed in advance.
func encrypted(s *Snapshot, keys []string) (io.Reader, int64, error) {
	recipients, err := agekeys.Recipients(keys)
	if err != nil {
		return nil, 0, err
	}
	// Encrypt writes the header and the nonce at once. Their length depends only on the recipients.
	var start bytes.Buffer
	if _, err := age.Encrypt(&start, recipients...); err != nil {
		return nil, 0, err
	}
	chunks := max(1, (s.Size+ageChunk-1)/ageChunk)
	r, err := age.EncryptReader(io.LimitReader(s, s.Size), recipients...)
	return r, int64(start.Len()) + s.Size + chunks*ageTag, err
}

// CheckEncrypted checks what can be checked of an encrypted backup without the secret key: it is readable to its end, it has age's
// header, and its length fits a snapshot. It returns ErrAltered otherwise.
func CheckEncrypted(r io.Reader) error {
	const maxHeader = 64 << 10 // enough for the most recipients
	start, err := io.ReadAll(io.LimitReader(r, maxHeader))
	if err != nil {
		return err
	}
	rest, err := io.Copy(io.Discard, r)
	if err != nil {
		return err
	}
	header, err := age.ExtractHeader(bytes.NewReader(start))
	if err != nil {
		return fmt.Errorf("%w: it does not begin like an age file", ErrAltered)
	}
	sealed := int64(len(start)-len(header)-ageNonce) + rest
	chunks := (sealed + ageChunk + ageTag - 1) / (ageChunk + ageTag)
	// A snapshot has whole pages, whose size is a multiple of 512, and then its SHA-256.
	if (sealed-chunks*ageTag)%512 != sha256.Size {
		return fmt.Errorf("%w: it was cut off", ErrAltered)
	}
	return nil
}

// errUnsent means that the size of an age file was computed too low, so that its end was not stored.
var errUnsent = errors.New("backup: the encrypted snapshot is longer than expected")
