package source

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

// Reader says who has met an error. The remedy differs, because each reader has other flags.
type Reader int

const (
	// Command is a command with --from.
	Command Reader = iota
	// Server is a server with --restore-if-empty. It has plans of its own for the errors that are conditions.
	Server
	// HostRestore and HostRecovery are a host that carries out "keelson store restore" and "keelson store recover".
	HostRestore
	HostRecovery
	// anyReader marks the remedy for the readers that have none of their own.
	anyReader
)

// StartEmpty says how a server with --restore-if-empty gets an empty store.
const StartEmpty = "To begin an empty store, move the old backup out of the destination"

const (
	hostList    = `"keelson backup list", with the flags that "keelson store show" prints,`
	hostMoment  = "Give another moment as --to. " + hostList + " shows what can be restored"
	takeNewest  = `--accept-loss takes the newest timeline. "keelson store restore" can choose other data afterwards`
	earlierOnly = "To continue from an earlier moment, run keelson restore --to REVISION"
)

type remedies map[Reader]string

// advice is the table of remedies. The first row that matches an error counts. fill replaces the words in braces.
var advice = []struct {
	matches func(error) bool
	remedies
}{
	{is(archive.ErrNoIdentity), remedies{anyReader: "Give the file with the secret key as --backup-identity-file"}},
	{is(archive.ErrWrongKey), remedies{
		anyReader: "--backup-identity-file must have the secret key of a --backup-recipient of that time. It may hold several keys",
	}},
	{as[*NewerSnapshotError], remedies{
		Command:      "Give that snapshot as --from, or accept the loss with --timeline {timeline}",
		HostRestore:  "Give it as --from, or accept the loss with --timeline {timeline}",
		HostRecovery: takeNewest,
	}},
	{as[*archive.BuriedError], remedies{
		Command:      "Choose one with --timeline ID: the writes that only the others have are then lost. keelson at --timeline ID shows each",
		HostRestore:  "Choose one with --timeline: the writes that only the others have are then lost. " + hostList + " shows the timelines",
		HostRecovery: takeNewest,
	}},
	{is(archive.ErrContested, archive.ErrNoTimeline), remedies{
		Command:      "Choose one with --timeline ID. keelson backup list shows them",
		HostRestore:  "Choose one with --timeline. " + hostList + " shows them",
		HostRecovery: takeNewest,
	}},
	{is(archive.ErrSeveralStores), remedies{
		anyReader:    "Choose one with --backup-store ID",
		HostRecovery: `--accept-loss makes the store empty and suspended, ready for "keelson store restore --backup-store"`,
	}},
	{is(ErrWhichSnapshot), remedies{anyReader: "Give one file as --from. keelson backup list shows them"}},
	{is(archive.ErrNoBackup), remedies{
		Command: "Check --backup-store and the destination: the --backup-to of a server with --backup-continuous has the folder continuous. " +
			"keelson backup list shows what is there, snapshots included",
		HostRecovery: "--accept-loss makes the store empty and suspended, ready for a snapshot",
	}},
	{hasEarlierMoment, remedies{
		Command:     "Ask for a moment by its revision. keelson backup list shows what can be restored",
		Server:      earlierOnly,
		HostRestore: hostMoment,
	}},
	{as[*archive.NotWholeError], remedies{Server: "Nothing can be restored. " + StartEmpty, HostRestore: hostMoment}},
	{as[*archive.BadObjectError], remedies{
		Command:     "keelson backup verify shows what can still be restored",
		Server:      earlierOnly,
		HostRestore: hostMoment,
	}},
}

func is(targets ...error) func(error) bool {
	return func(err error) bool {
		return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
	}
}

func as[E error](err error) bool {
	_, ok := errors.AsType[E](err)
	return ok
}

// hasEarlierMoment reports whether an error names a moment that can be opened instead.
func hasEarlierMoment(err error) bool {
	notWhole, _ := errors.AsType[*archive.NotWholeError](err)
	bad, _ := errors.AsType[*archive.BadObjectError](err)
	return notWhole != nil && len(notWhole.Nearest) > 0 || bad != nil && bad.Whole.Revision > 0
}

// Advisor says what to do about the errors of a source. The zero Advisor is that of a command.
type Advisor struct {
	Reader Reader
}

// Remedy returns sentences without the last full stop, or "".
func (a Advisor) Remedy(err error) string {
	for _, row := range advice {
		if row.matches(err) {
			return fill(cmp.Or(row.remedies[a.Reader], row.remedies[anyReader]), err)
		}
	}
	return ""
}

// Explain adds the remedy to an error, unless the error has it already.
func (a Advisor) Explain(err error) error { return WithRemedy(err, a.Remedy(err)) }

// WithRemedy is like Explain, for a given remedy, which may be "".
func WithRemedy(err error, remedy string) error {
	if remedy == "" || errors.Is(err, remedyText(remedy)) {
		return err
	}
	return fmt.Errorf("%w. %w", err, remedyText(remedy))
}

// remedyText is a remedy in the chain of an error.
type remedyText string

func (r remedyText) Error() string { return string(r) }

// Explain adds the remedy for a command.
func Explain(err error) error { return Advisor{}.Explain(err) }

func fill(remedy string, err error) string {
	if newer, ok := errors.AsType[*NewerSnapshotError](err); ok {
		return strings.ReplaceAll(remedy, "{timeline}", newer.Timeline.ID.String())
	}
	return remedy
}

// Lacks reports whether an error says that a moment lies outside of the source. A time that is in doubt does not count.
func Lacks(err error) bool {
	notWhole, ok := errors.AsType[*archive.NotWholeError](err)
	return ok && !notWhole.WrongClock
}
