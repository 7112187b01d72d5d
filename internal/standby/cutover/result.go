package cutover

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
)

// Outcome says how a run has ended.
type Outcome string

// The outcomes.
const (
	// Possible: nothing speaks against a cutover. Only a dry run ends so.
	Possible Outcome = "possible"
	// Refused: no attempt was made.
	Refused Outcome = "refused"
	// Aborted: the attempt has failed, and the source still owns the store.
	Aborted Outcome = "aborted"
	// Unknown: the attempt may have succeeded.
	Unknown Outcome = "unknown"
	// Owner: the standby has become the owner.
	Owner Outcome = "owner"
	// AlreadyOwner: the standby was the owner before.
	AlreadyOwner Outcome = "already_owner"
)

// Result describes a run. Its JSON form is the output of "keelson cutover -w json".
type Result struct {
	Outcome         Outcome `json:"outcome"`
	DryRun          bool    `json:"dry_run"`
	AcceptLoss      bool    `json:"accept_loss"`
	MaxPauseSeconds float64 `json:"max_pause_seconds"`
	// Server is the name of the standby's server that was asked, and Source is its --standby-of.
	Server string `json:"server"`
	Source string `json:"source"`
	// Product, Version and Members describe the source. Version is the version of etcd that it reports.
	Product string `json:"source_product,omitempty"`
	Version string `json:"source_version,omitempty"`
	Members int    `json:"source_members,omitempty"`
	// CopyRevision and Keys describe the copy before the cutover.
	CopyRevision int64 `json:"copy_revision,omitempty"`
	Keys         int64 `json:"copy_keys,omitempty"`
	// The next three fields are set with AcceptLoss. SourceRevision is the last that the standby has heard of, or 0.
	SourceRevision   int64   `json:"source_revision,omitempty"`
	SourceAgeSeconds float64 `json:"source_revision_age_seconds,omitempty"`
	SourceTrouble    string  `json:"source_trouble,omitempty"`

	// Obstacles are the reasons for a refusal that no option overrides.
	Obstacles []string `json:"obstacles,omitempty"`
	// Clients is nil without a survey. Absent has a sentence for each server of the standby that could not be asked.
	Clients *Clients `json:"direct_clients,omitempty"`
	Absent  []string `json:"servers_not_asked,omitempty"`
	// ClientsIgnored is set if only Options.IgnoreClients keeps Clients or Absent from being a refusal.
	ClientsIgnored bool `json:"clients_ignored,omitempty"`
	// Uncounted says where a direct client would have gone unnoticed.
	Uncounted []string `json:"not_counted,omitempty"`
	// Uncompared says which settings of the source may differ from the standby's without a refusal.
	Uncompared []string `json:"settings_not_compared,omitempty"`
	Proof      *Match   `json:"proof,omitempty"`
	Leases     int64    `json:"leases,omitempty"`

	// Revision and PauseSeconds describe the cutover. They are 0 if its response was lost.
	Revision     int64   `json:"revision,omitempty"`
	PauseSeconds float64 `json:"pause_seconds,omitempty"`
	// Error is the error of the attempt. The standby may be the owner in spite of it.
	Error string `json:"error,omitempty"`
}

// Match says that the copy and the source are equal at a revision.
type Match struct {
	Revision int64 `json:"revision"`
	Keys     int64 `json:"keys"`
	Bytes    int64 `json:"bytes"`
}

// Good reports whether the standby is the owner, or could become it after a dry run.
func (r *Result) Good() bool {
	return slices.Contains([]Outcome{Possible, Owner, AlreadyOwner}, r.Outcome)
}

func (r *Result) refuse(obstacles ...string) {
	for _, text := range obstacles {
		r.Outcome, r.Obstacles = Refused, append(r.Obstacles, sentence(text))
	}
}

// lines collects a text that is safe to print.
type lines []string

func (l *lines) add(format string, args ...any) {
	*l = append(*l, human.Escape(fmt.Sprintf(format, args...)))
}

func (l *lines) list(heading string, items []string) {
	if len(items) > 0 {
		l.add("%s", heading)
	}
	for _, item := range items {
		l.add("  - %s", item)
	}
}

// Plan returns the lines that describe what a cutover would do. The outcome must be Possible.
func (r *Result) Plan() []string {
	var l lines
	if r.AcceptLoss {
		l.add("The standby no longer follows its source: %s", sentence(r.SourceTrouble))
		l.add("The copy has %s, at revision %d.", human.Count(r.Keys, "key"), r.CopyRevision)
		if r.SourceRevision == 0 {
			l.add("The server %s has not received a revision from the source since it started.", r.Server)
		} else {
			l.add("The source was last reached %s ago, at revision %d.", human.Roughly(duration(r.SourceAgeSeconds)), r.SourceRevision)
		}
		l.list("A server that is cut off from the others may still pass writes to the source:", r.Absent)
		fence := "Stop the source permanently. While it runs, it may accept writes until the new owner reaches and fences it."
		if r.Source == "" {
			fence = "Without --standby-of the source was not checked, and will not be fenced. Stop it permanently, or both stores accept writes (split brain)."
		}
		l.list("If the standby takes the store over without its source:", []string{
			fmt.Sprintf("Any write that the source took after revision %d is lost, even if it went through the standby.", r.CopyRevision),
			"The revision is raised and compacted, so all clients list again.",
			fence,
		})
		return l
	}
	product := "etcd " + r.Version
	if r.Product != "etcd" {
		product = r.Product
	}
	l.add("The source is %s at %s, with %s and %s.", product, r.Source, human.Count(r.Members, "member"), human.Count(r.Leases, "lease"))
	l.add("The copy equals the source at revision %d: %s compared.", r.Proof.Revision, human.Agree(r.Proof.Keys, "key was", "keys were"))
	if r.ClientsIgnored {
		l.list("Continuing despite this, because of --ignore-clients:", r.clientSigns())
		l.add("A client that stays at the source will fail to write, and will read stale data.")
	} else {
		l.add("No client was seen to use the source directly.")
	}
	l.list("Not checked for direct clients:", r.Uncounted)
	l.list("Settings that could not be compared:", r.Uncompared)
	l.add("The source will refuse all writes from now on. If writes have to wait longer than %v, the cutover is undone.", duration(r.MaxPauseSeconds))
	return l
}

func (r *Result) clientSigns() []string {
	var signs []string
	c := r.Clients
	if c != nil && c.Writes > 0 {
		signs = append(signs, fmt.Sprintf("%s to the source directly in the last %s, for example to the key %s.",
			human.Agree(c.Writes, "write went", "writes went"), seconds(c.WindowSeconds), human.PrintableName(c.Key)))
	}
	if c != nil && c.Streams > 0 {
		signs = append(signs, fmt.Sprintf("The source has %s that the standby has not opened.", human.Count(c.Streams, "watch stream")))
	}
	return append(signs, r.Absent...)
}

// String describes the outcome, and says what to do next.
func (r *Result) String() string {
	var l lines
	switch r.Outcome {
	case Possible:
		l = r.Plan()
		l.add("A cutover is possible. Nothing was changed.")
	case Refused:
		r.describeRefusal(&l)
	case Aborted:
		l.add("The cutover was canceled: %s", sentence(r.Error))
		l.add("The source still owns the store. You can run the command again, unless 'keelson status' on the standby reports a problem.")
	case Unknown:
		l.add("It is unknown who owns the store. The cutover ended with: %s", sentence(r.Error))
		l.add("No server of the standby has reported the outcome since. The servers finish or undo the cutover by themselves.")
		l.add("Do not stop the source, and do not disarm its alarm. When the standby responds again, 'keelson cutover --dry-run' tells the outcome.")
	case Owner, AlreadyOwner:
		r.describeOwner(&l)
	}
	return strings.Join(l, "\n")
}

func (r *Result) describeRefusal(l *lines) {
	const heading = "The cutover is refused, and nothing was changed:"
	if r.ClientsIgnored {
		l.list(heading, r.Obstacles)
		l.list("Ignored because of --ignore-clients:", r.clientSigns())
		l.list("Not checked for direct clients:", r.Uncounted)
		return
	}
	l.list(heading, slices.Concat(r.Obstacles, r.clientSigns()))
	l.list("Not checked for direct clients:", r.Uncounted)
	if len(r.Absent) > 0 {
		l.add("The clients of a server that cannot be asked look like direct clients. Start that server, or add its address to --endpoints.")
	}
	if r.Clients != nil && r.Clients.found() {
		l.add("Point every client at the standby, and only at the standby. A direct write blocks the cutover for %s, so wait that long.", seconds(Window.Seconds()))
	}
	if len(r.Obstacles) == 0 {
		l.add("--ignore-clients continues anyway. A client that stays at the source then fails to write, and reads stale data.")
	}
}

func (r *Result) describeOwner(l *lines) {
	switch {
	case r.Outcome == AlreadyOwner:
		l.add("The store of the server %s is the owner already. Nothing was changed.", r.Server)
	case r.Error != "":
		l.add("The standby owns the store now, although the call ended with: %s", sentence(r.Error))
	case r.AcceptLoss:
		l.add("The standby owns the store now. Its revision was raised to %d, so all clients list again.", r.Revision)
	default:
		l.add("The standby owns the store now, from revision %d on, with %s. Writes waited for %v.",
			r.Revision, human.Count(r.Leases, "lease"), duration(r.PauseSeconds).Round(100*time.Microsecond))
	}
	if r.Source == "" { // the flag is gone, so the move is over
		return
	}
	remove := "Then you may remove standby-of and the standby's certificate settings from the servers."
	if r.AcceptLoss {
		remove = "Keep --standby-of until the old source can never start again. With that flag the servers block its writes if it returns."
	}
	stop := fmt.Sprintf("Stop the old source at %s. Do not disarm its alarm CORRUPT, which blocks its writes.", r.Source)
	if r.AcceptLoss || r.Outcome == AlreadyOwner {
		stop = fmt.Sprintf("Make sure that the old source at %s is stopped, and stays so.", r.Source)
	}
	l.list("Next:", []string{stop, remove})
}

func sentence(text string) string { return strings.TrimRight(text, ". \n") + "." }

func seconds(s float64) string { return human.Count(int64(s), "second") }

func duration(seconds float64) time.Duration {
	return time.Duration(math.Round(seconds * float64(time.Second)))
}
