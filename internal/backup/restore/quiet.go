package restore

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server/peer"
)

// This file finds out whether the store of a backup still runs.

// afterGrowth multiplies the time for which a backup must stand still, once it was seen to change.
const afterGrowth = 5

var (
	// ErrWatching means that the backup has not been watched for long enough.
	ErrWatching = errors.New("the store may still run elsewhere. The server restores the backup once it has checked that nothing writes to it")
	// ErrInUse is wrapped by the errors for a store that shows a sign of life.
	ErrInUse = errors.New("its store may still run elsewhere")

	errWritten = fmt.Errorf("the backup has just been written to, so %w", ErrInUse)
)

// Extent changes whenever a server writes to the backup of a store.
type Extent struct {
	Store archive.StoreID
	// end is the sum of the timelines' ends. objects leaves out the notes, which an operator writes too.
	revision, rank, end int64
	objects             int
}

// ExtentOf returns the extent of a listed store.
func ExtentOf(s *archive.StoreBackup) Extent {
	e := Extent{Store: s.ID, revision: s.Revision()}
	for _, t := range s.Timelines {
		if t.Trunk != nil {
			continue
		}
		e.rank, e.end = max(e.rank, t.Rank), e.end+t.End().Position
		e.objects += len(t.Logs)
		for _, b := range t.Bases {
			e.objects += len(b.Parts)
		}
	}
	return e
}

// QuietTime returns how long a backup must stand still before its server counts as gone. The interval is for a backup that names none.
func QuietTime(s *archive.StoreBackup, interval time.Duration) time.Duration {
	if len(s.Timelines) > 0 {
		settings, _ := s.Timelines[0].Settings()
		interval = cmp.Or(settings.Interval, interval)
	}
	return archive.QuietTime(interval)
}

// A Watch follows the backup of one store from listing to listing. The times in the backup play no part: either clock may be wrong.
type Watch struct {
	// Interval is for a backup that names none.
	Interval time.Duration
	Machine  machine.Machine

	// Check sets these fields. The backup must stand still for the time Quiet.
	Extent Extent
	Mark   archive.Mark
	Quiet  time.Duration

	since time.Time
	grown bool // the backup has changed since the first listing
}

// Check returns nil if the backup has stood still for long enough, and no server that it names answers.
func (w *Watch) Check(ctx context.Context, s *archive.StoreBackup) error {
	err := w.CheckStill(ctx, s)
	if err != nil && !errors.Is(err, ErrInUse) { // a call to a machine that is gone takes seconds, so it comes last
		return err
	}
	return cmp.Or(CheckSilent(ctx, s, w.Mark, w.Machine), err)
}

// CheckStill is like Check, but calls no server.
func (w *Watch) CheckStill(ctx context.Context, s *archive.StoreBackup) error {
	mark, err := s.ReadMark(ctx)
	if err != nil {
		return err
	}
	if e := ExtentOf(s); e != w.Extent || mark.Tag != w.Mark.Tag {
		w.grown = w.Extent != Extent{}
		w.Extent, w.Mark, w.since = e, mark, time.Now()
	}
	w.Quiet = max(QuietTime(s, w.Interval), min(mark.Quiet, archive.MaxQuiet))
	if w.grown { // the writer ran a moment ago, and may only be restarting
		w.Quiet = min(afterGrowth*w.Quiet, archive.MaxQuiet)
	}
	switch {
	case time.Since(w.since) >= w.Quiet:
		return nil
	case w.grown:
		return errWritten
	}
	return ErrWatching
}

// CheckSilent returns an error if a server that the store's mark names answers. That finds a store that cannot write to its backup,
// such as one without a leader. It calls the client ports, because a server without data keeps those closed.
func CheckSilent(ctx context.Context, s *archive.StoreBackup, mark archive.Mark, m machine.Machine) error {
	living := make([]string, len(mark.Members))
	var calls sync.WaitGroup
	for i, member := range mark.Members {
		calls.Go(func() {
			if j := slices.IndexFunc(member.ClientURLs, func(url string) bool { return answers(ctx, url, mark, m) }); j >= 0 {
				living[i] = human.Escape(member.Name + " at " + member.ClientURLs[j])
			}
		})
	}
	calls.Wait()
	if living = slices.DeleteFunc(living, func(name string) bool { return name == "" }); len(living) == 0 {
		return ctx.Err()
	}
	return fmt.Errorf("servers that %s names still respond (%s), so %w", s.MarkFile(), strings.Join(living, ", "), ErrInUse)
}

// answers reports whether a server of the marked store may run at a client URL. The caller has no credentials. So a server that refuses it
// counts, unless that server has shown another CA or another cluster ID.
func answers(ctx context.Context, url string, mark archive.Mark, m machine.Machine) bool {
	var sameCA atomic.Bool
	config := &tls.Config{InsecureSkipVerify: true, VerifyConnection: func(state tls.ConnectionState) error { // nothing secret is sent
		sameCA.Store(mark.Issuer == "" || mark.Issuer == state.PeerCertificates[0].Issuer.String())
		return nil
	}}
	members, err := peer.Dialing{Machine: m, TLS: config.Clone}.MembersAt(ctx, url)
	if err == nil {
		return members.GetHeader().GetClusterId() == mark.Cluster
	}
	wantsLogin := slices.Contains([]codes.Code{codes.InvalidArgument, codes.Unauthenticated, codes.PermissionDenied}, status.Code(err))
	return wantsLogin || sameCA.Load()
}
