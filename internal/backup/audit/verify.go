package audit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"time"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/etcdfile"
)

// This file checks that the backups of a place can be restored, and that they keep up with their server. It is the command keelson backup
// verify, without flags and printing. The server may go on.
//
// A proof changes no backup. It leaves a mark for each damaged file, which the server's audit reads, and removes the mark of an intact one.

// VerifyOptions say what to prove.
type VerifyOptions struct {
	Place destination.Target
	// Store chooses among several continuous backups. Timeline limits the proof to one timeline, without the snapshots. Optional.
	Store, Timeline string
	Identities      []age.Identity
	// ChecksumsOnly reads no keys and values. SnapshotsOnly leaves the continuous backup out.
	ChecksumsOnly, SnapshotsOnly bool
	// Connect returns the server to compare with, and its status. It may be called twice. Optional.
	Connect func(context.Context) (*etcdclient.Conn, *pb.StatusResponse, error)
	// MaxLag is how far the backup may lag behind that server. The default is about two of the backup's intervals.
	MaxLag time.Duration
	// Progress counts the bytes of the continuous backup. Optional.
	Progress func(done, total int64)
	Observer VerifyObserver
	// Machine has the wall clock. Only tests set it.
	Machine machine.Machine
}

// VerifyObserver is told what a proof finds.
type VerifyObserver interface {
	Timeline(*archive.Findings)
	Snapshot(VerifiedSnapshot)
	Compared(Comparison)
	// Fault gets "" for a fault that is not of one timeline.
	Fault(timeline string, err error)
	// Status is told what is being read, and Note gets a sentence for the user.
	Status(string)
	Note(string)
}

// Conclusion is what a proof comes to.
type Conclusion string

// The verdicts.
const (
	Proved    Conclusion = "proved"
	Checksums Conclusion = "checksums" // all that Options.ChecksumsOnly checks is right
	Unproved  Conclusion = "unproved"
	Faulty    Conclusion = "faulty"
)

// Outcome says how a server compares with its backup.
type Outcome string

// The outcomes.
const (
	NotCompared Outcome = "not compared"
	Equal       Outcome = "equal"
	Recent      Outcome = "recent" // in the place of Equal, for snapshots alone
	Different   Outcome = "different"
	Ahead       Outcome = "ahead"
	Failed      Outcome = "failed"
)

// VerifyResult sums a proof up. Scripts read its JSON.
type VerifyResult struct {
	Verdict Conclusion `json:"verdict"`
	Store   string     `json:"store"`
	Faults  int        `json:"faults"`
	// Snapshots counts those without a fault.
	Snapshots int     `json:"snapshots,omitempty"`
	Server    Outcome `json:"server"`
	// SnapshotsUnlisted is set if the credentials reach only the continuous backup.
	SnapshotsUnlisted bool `json:"snapshots_unlisted,omitempty"`
	// Locked is the first failure to decrypt.
	Locked error `json:"-"`
}

type verifier struct {
	VerifyOptions
	result     VerifyResult
	unrecorded bool
}

// Verify returns an error only if it has come to no verdict.
func Verify(ctx context.Context, o VerifyOptions) (VerifyResult, error) {
	c := &verifier{VerifyOptions: o, result: VerifyResult{Server: NotCompared}}
	if err := c.run(ctx); err != nil {
		return VerifyResult{}, err
	}
	switch r := &c.result; {
	case r.Faults > 0:
		r.Verdict = Faulty
	case r.Locked != nil, r.Server == Different, r.Server == Failed, r.Server == Ahead:
		r.Verdict = Unproved
	case o.ChecksumsOnly:
		r.Verdict = Checksums
	default:
		r.Verdict = Proved
	}
	return c.result, nil
}

func (c *verifier) run(ctx context.Context) (err error) {
	var snapshots []destination.Snapshot
	if c.Timeline == "" {
		snapshots, err = source.Snapshots(ctx, c.Place)
	}
	if errors.Is(err, destination.ErrForbidden) && !c.SnapshotsOnly {
		c.result.SnapshotsUnlisted = true
		c.Observer.Note(fmt.Sprintf("warning: only the continuous backup is checked, because these credentials cannot %v", err))
		err = nil
	}
	switch {
	case err != nil:
	case !c.SnapshotsOnly:
		err = c.verifyContinuous(ctx)
		if errors.Is(err, archive.ErrNoBackup) && len(snapshots) > 0 {
			err = fmt.Errorf("%w. --snapshots-only checks the snapshots there", err)
		}
	case len(snapshots) == 0:
		err = fmt.Errorf("there is no snapshot in %s", c.Place)
	case c.Connect != nil:
		err = c.compareSnapshots(ctx, snapshots)
	}
	if err != nil {
		return err
	}
	return c.verifySnapshots(ctx, snapshots)
}

func (c *verifier) verifyContinuous(ctx context.Context) error {
	listed, err := archive.List(ctx, c.Place)
	if err != nil {
		return err
	}
	st, err := listed.Choose(c.Store)
	if err != nil {
		return err
	}
	c.result.Store = st.ID.String()
	var lag string
	if c.Connect != nil {
		st, lag = c.compareWithServer(ctx, st) // before the replay, because the server may soon compact that revision
	}
	verdicts, err := st.Verify(ctx, archive.VerifyOptions{Timeline: c.Timeline, Identities: c.Identities, ChecksumsOnly: c.ChecksumsOnly, Progress: c.Progress})
	if err != nil {
		return err
	}
	for _, v := range verdicts {
		c.Observer.Timeline(v)
		for _, err := range v.Faults {
			c.fault(v.Timeline.ID.String(), err)
		}
		for _, err := range v.Accepted {
			c.accepted(err)
		}
		c.result.Locked = cmp.Or(c.result.Locked, v.Locked)
	}
	c.warnIfUnrecorded(st.MarkDamage(ctx, verdicts))
	if !c.ChecksumsOnly && c.Timeline == "" && c.result.Locked == nil {
		c.warnIfUnrecorded(st.UnmarkIntact(ctx, verdicts))
	}
	if source.Contested(st) && c.Timeline == "" {
		c.fault("", source.Explain(archive.ErrContested))
	}
	if !slices.ContainsFunc(verdicts, func(v *archive.Findings) bool { return len(v.Stretches)+len(v.Faults) > 0 }) {
		c.fault("", errors.New("no moment can be restored: no base is complete"))
	}
	switch {
	case lag == "":
	case c.result.Server == Equal:
		c.behind(lag)
	case c.result.Server == Failed:
		c.Observer.Note("warning: the server is ahead of the backup: " + lag)
	}
	return nil
}

// warnIfUnrecorded takes the result of a change of the marks of damage. The place may be read-only, so an error does not end the proof.
func (c *verifier) warnIfUnrecorded(err error) {
	if err != nil && !c.unrecorded {
		c.unrecorded = true
		c.Observer.Note(fmt.Sprintf("warning: the result cannot be recorded in the destination, so keelson status may not show it: %v", err))
	}
}

func (c *verifier) accepted(err error) { c.Observer.Note(fmt.Sprintf("accepted loss: %v", err)) }

func (c *verifier) fault(timeline string, err error) {
	c.result.Faults++
	c.Observer.Fault(timeline, err)
}

// compareWithServer waits for the server's last write to be uploaded, and then compares the keys. It returns the newest listing, so that
// the proof covers that write too, and the lag of awaitUploads. A failure does not end the proof.
func (c *verifier) compareWithServer(ctx context.Context, st *archive.StoreBackup) (*archive.StoreBackup, string) {
	var k Comparison
	st, lag, err := c.awaitUploads(ctx, st)
	if err == nil {
		k, err = c.compareKeys(ctx, st)
	}
	if err != nil {
		k = Comparison{Outcome: Failed, Text: "the comparison failed: " + reason.PlainText(source.Explain(err).Error())}
	}
	switch newest := source.NewestWhole(st); {
	case c.Timeline != "" || newest == nil: // the server may write another timeline
	case k.Outcome == Different && k.related:
		c.warnIfUnrecorded(st.MarkDifferent(ctx, newest))
	case k.Outcome == Equal:
		c.warnIfUnrecorded(st.UnmarkDifferent(ctx, newest))
	}
	c.result.Server = k.Outcome
	c.Observer.Compared(k)
	return st, lag
}

// VerifiedSnapshot is a snapshot without a fault.
type VerifiedSnapshot struct {
	Name string `json:"snapshot"`
	// Checked is false if the contents could not be read without a key.
	Checked bool `json:"checked"`
}

// verifySnapshots reports on each snapshot. An error means that the place could not be read.
func (c *verifier) verifySnapshots(ctx context.Context, all []destination.Snapshot) error {
	if len(all) == 0 {
		return nil
	}
	marks, err := source.DamageMarks(ctx, c.Place)
	c.warnIfUnrecorded(err)
	for i, b := range all {
		c.Observer.Status("reading " + b.Name())
		stored, err := c.Place.Open(ctx, b.Name())
		var proved bool
		var fault error
		if err == nil {
			r := &firstFailure{Reader: stored}
			proved, fault = c.checkSnapshot(r, b)
			err = errors.Join(r.err, stored.Close())
		}
		// An operator may accept the damage of any snapshot but the last, which a restore would choose.
		damageAccepted := marks[source.AcceptedDamageMark(b)] && i < len(all)-1
		switch {
		case errors.Is(err, fs.ErrNotExist): // it has expired meanwhile
			continue
		case err != nil:
			return err
		case fault != nil && damageAccepted:
			c.accepted(fmt.Errorf("the snapshot %s was cut off or altered: %w", b.Name(), fault))
			continue
		case fault != nil:
			c.fault("", fmt.Errorf("the snapshot %s was cut off or altered: %w", b.Name(), fault))
			c.warnIfUnrecorded(c.Place.PutObject(ctx, source.DamageMark(b), []byte("\n")))
			continue
		}
		for _, mark := range []string{source.DamageMark(b), source.AcceptedDamageMark(b)} {
			if proved && marks[mark] {
				c.warnIfUnrecorded(c.Place.RemoveObject(ctx, mark))
			}
		}
		c.result.Snapshots++
		c.Observer.Snapshot(VerifiedSnapshot{Name: b.Name(), Checked: proved})
	}
	return nil
}

func (c *verifier) checkSnapshot(r io.Reader, b destination.Snapshot) (proved bool, fault error) {
	switch {
	case !b.Encrypted:
		return true, etcdfile.VerifyHash(r)
	case len(c.Identities) == 0:
		if !c.ChecksumsOnly {
			c.result.Locked = cmp.Or(c.result.Locked, archive.ErrNoIdentity)
		}
		return false, backup.CheckEncrypted(r)
	}
	plain, err := age.Decrypt(r, c.Identities...)
	if errors.As(err, new(*age.NoIdentityMatchError)) {
		c.result.Locked = cmp.Or(c.result.Locked, fmt.Errorf("%w (the snapshot %s)", archive.ErrWrongKey, b.Name()))
		return false, nil
	}
	if err != nil {
		return false, err
	}
	return true, etcdfile.VerifyHash(plain)
}

// firstFailure records the first read error, so that an outage is not reported as a bad snapshot.
type firstFailure struct {
	io.Reader
	err error
}

func (r *firstFailure) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if err != io.EOF {
		r.err = cmp.Or(r.err, err)
	}
	return n, err
}
