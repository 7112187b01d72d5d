package datacmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// "restore --local" replaces the store of the installed server. These rules hold:
//
//   - Nothing changes before the source is checked, the plan is shown, and the user has agreed.
//   - Nothing is deleted. A server that serves gives a snapshot before it stops, and the old store is set aside.
//   - The old store stays in place until the new one is verified. After a failure the service runs only if it has its old data.
//   - A named moment is the one that was shown. The newest moment includes what the server adds to its backup when it stops.
//   - The new revision lies above those of the old store, of the saved snapshots, and of the server's backup, as far as they can be read.

// memberFlags describe the new store. For the installed server its settings do that.
var memberFlags = []string{
	"name", "peers", "wal-dir", "initial-cluster", "initial-cluster-token", "initial-advertise-peer-urls", "datastore-name", "datastore-password-file",
}

func isCopy(f *command.Flags) bool { return f.FirstGiven("data-dir", "datastore") != "" }

// chooseInstallation returns nil if the command has no use for installed settings. --local then stands for the server that runs.
func (c *restoreCommand) chooseInstallation(ctx context.Context, p *command.Program) (*installation, error) {
	f := p.Flags
	switch {
	case c.rejoins && (isCopy(f) || c.dir == "" && !resolve.For(f).Local()):
		return nil, command.UsageError("--rejoin is for the installed server: give --local or --dir, and neither --data-dir nor --datastore")
	case c.dir == "" && !resolve.For(f).Local():
		return nil, nil
	}
	in, err := findInstallation(ctx, p, c.dir)
	member := f.FirstGiven(memberFlags...)
	if c.dir == "" && !c.rejoins {
		switch {
		case errors.Is(err, installed.ErrNotInstalled), errors.Is(err, installed.ErrNoSettings):
			return nil, nil
		case err != nil && (c.dryRun || isCopy(f)): // the server's own user may not read the settings
			p.Note(fmt.Sprintf("Continuing without the installed settings: %v.", err))
			return nil, nil
		case err != nil:
		case in.foreign, // only another server runs here, so --local means that one
			isCopy(f) && in.running != nil,         // the running server tells its backup itself
			c.dryRun && !isCopy(f) && member != "": // the flags describe another server than the installed one
			return nil, nil
		}
	}
	if err == nil && member != "" && !isCopy(f) {
		return nil, command.UsageError("the installed settings describe the server: remove --%s, or give --data-dir for a copy", member)
	}
	return in, err
}

// replacement is one run of "restore --local".
type replacement struct {
	*restoreCommand
	in          *installation
	own, others selfmanage.Peers
	from        source.Options
	ownBackup   bool // the source is the server's --backup-to
	guessed     bool // the running server has named the store, though the place has several
	cutOver     bool // the restored moment lies after a cutover, so --standby-of has no effect on it
	present     restore.Present
	shown       restore.Result
	excerpts    pki.Excerpts
}

func (c *restoreCommand) replace(ctx context.Context, in *installation) (err error) {
	r := &replacement{restoreCommand: c, in: in}
	p := in.p
	if err := r.findSource(ctx); err != nil {
		return err
	}
	defer func() { c.request.From.Close() }()
	if err := r.plan(ctx); err != nil {
		return err
	}
	obstacle := r.obstacle(ctx)
	if obstacle == nil {
		obstacle = r.planRevocations(ctx)
	}
	if c.dryRun {
		if obstacle == nil {
			p.Note(r.describePlan()...)
		}
		return c.showPreview(p, r.shown, obstacle)
	}
	if obstacle != nil {
		return obstacle
	}
	p.Note(strings.Split(strings.TrimSpace(c.describePreview(r.shown)), "\n")...)
	p.Note(r.describePlan()...)
	if err := c.confirm(ctx, p); err != nil {
		return err
	}
	saved, err := in.rescue(ctx)
	if err != nil {
		return err
	}
	if !in.UnderSystemd && in.running != nil {
		return r.askToStop()
	}
	if err := in.stop(ctx); err != nil {
		return err
	}
	old := restore.Aside{Label: in.label}
	result, err := r.restore(ctx, &old)
	if err != nil {
		return in.giveUp(ctx, err)
	}
	r.heedRevocations()
	state, serves, err := in.start(ctx, len(r.others) > 0 && !c.request.Alone)
	j := replacedJSON{restoredAsJSON(c.request.From, result), saved.path, old.Dirs, serves}
	return errors.Join(p.Result(j, r.report(result, saved, old)+state), err)
}

type replacedJSON struct {
	restoredJSON
	Snapshot string   `json:"saved_snapshot,omitempty"`
	OldData  []string `json:"old_data,omitempty"`
	Serves   bool     `json:"serves"`
}

func (r *replacement) findSource(ctx context.Context) (err error) {
	in := r.in
	if r.own, r.others, err = in.peers(); err != nil {
		return err
	}
	if r.request.Alone && len(r.own) == 0 {
		return command.UsageError("--alone is for members that manage themselves, and the settings have no peers")
	}
	if err := resolve.CheckNewRevision(in.p.Flags, r.request.Revision); err != nil {
		return err
	}
	settings := in.opts
	if s := in.running; s != nil && s.Settings.Backup.Store != "" {
		settings.BackupStore = s.Settings.Backup.Store
		r.guessed = r.source.Store == "" && in.opts.BackupStore == "" &&
			slices.ContainsFunc(s.Conditions, func(c condition.Condition) bool { return c.Name == condition.SeveralStores })
	}
	if r.ownBackup, err = r.source.UseSettings(&settings, in.getenv); err != nil {
		return err
	}
	if r.from, err = r.source.Options(); err != nil {
		return err
	}
	r.from.Neighbours = true
	r.request.From, err = resolve.FindSource(ctx, in.p, r.from)
	return err
}

// plan checks the source, and sets what the user is shown.
func (r *replacement) plan(ctx context.Context) (err error) {
	p := r.in.p
	if r.present, err = r.in.look(ctx); err != nil {
		p.Note(fmt.Sprintf("The server's present revision is unknown: %v.", err))
	}
	r.request.Seen = max(r.present.Revision, r.in.newestRescued().revision, r.reachedInBackup(ctx))
	preview := r.request
	preview.From.Careful, preview.From.HadAuth = true, r.present.HasAuth
	preview.Opened = func(s *source.State) {
		p.Note(s.Notes...)
		if r.in.opts.StandbyOf != "" {
			index, err := s.Index(ctx) // the preview reports an error
			r.cutOver = err == nil && index.Standby().Phase == mvcc.Owner
		}
	}
	r.shown, err = restore.Preview(ctx, preview)
	if source.PassesOver(err) && !r.dryRun && !r.yes {
		if r.request.At.Timeline = askTimeline(ctx, p, err); r.request.At.Timeline != "" {
			preview.At = r.request.At
			r.shown, err = restore.Preview(ctx, preview)
		}
	}
	preview.From.Careful = false // the user confirms the rest with the plan
	if errors.Is(err, source.ErrUnconfirmed) {
		p.Note("WARNING: " + err.Error() + ".")
		r.shown, err = restore.Preview(ctx, preview)
	}
	return err
}

// reachedInBackup returns the highest revision in the server's backup, if the source is another. That backup may be what was lost.
func (r *replacement) reachedInBackup(ctx context.Context) (reached int64) {
	d := r.in.opts.BackupDestination().WithGetenv(r.in.getenv)
	if r.ownBackup || !d.IsSet() {
		return 0
	}
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	place, err := d.OpenPatiently(func(error) {})
	var listed *archive.Catalog
	if err == nil {
		listed, err = archive.List(ctx, place)
	}
	if err == nil {
		reached, err = source.ReachedIn(ctx, listed)
	}
	if err != nil {
		r.in.p.Note(fmt.Sprintf("The server's backups in %s may have higher revisions, and cannot be listed: %v.", d, err))
	}
	return reached
}

// obstacle returns why the server cannot be restored now, or nil.
func (r *replacement) obstacle(ctx context.Context) error {
	in, o := r.in, &r.in.opts
	if err := in.checkPaths(); err != nil {
		return err
	}
	if o.StandbyOf != "" && !r.cutOver {
		return fmt.Errorf("the settings have standby-of, but a restored store is not a standby, so the server would not start.\n"+
			"  1. Make sure that the source is stopped permanently: otherwise both stores would accept writes.\n"+
			"  2. Remove standby-of, standby-cacert, standby-cert and standby-key from %s, and on all other servers.\n"+
			"  3. Run this command again", cmp.Or(o.ConfigFile, in.EnvFile))
	}
	if r.guessed && r.ownBackup {
		return fmt.Errorf("the backup has several stores, and the server may have begun the store %s empty. "+
			"Choose one from 'keelson backup list --local', and give it as --backup-store", r.shown.Store)
	}
	if o.Datastore != "" {
		err := targetOf(o).CheckVacant(ctx)
		if errors.Is(err, datastore.ErrExists) {
			err = fmt.Errorf("the database has the schema %s, which is never overwritten.\n"+
				"  1. Save what it has: keelson snapshot save --local --lost-quorum FILE\n  2. Stop every server that uses it.\n"+
				"  3. In the database, run: %s\n  4. Run this command again, and then start the other servers",
				o.DatastoreName, pgclient.SetAside(o.DatastoreName))
		}
		return err
	}
	founders, _ := o.Others() // with discovery there is no list
	if o.Peers == "" && (len(founders) > 0 || o.Discovers() || r.present.Members > 1) {
		from := []string{"--from=" + r.from.Name}
		if r.ownBackup {
			from = o.BackupDestination().ReadFlags()
		}
		flags := slices.Concat([]string{"keelson", "restore"}, from, restore.DataFlags(o), []string{"--name=" + o.Name,
			"--initial-advertise-peer-urls=" + o.AdvertisePeerURLs.String(), "--initial-cluster=ALL_MEMBERS", "--initial-cluster-token=NEW_TOKEN"})
		return fmt.Errorf("this cluster's members do not manage themselves, so each is restored by hand.\n"+
			"  1. Stop all servers, and move their data away.\n  2. Run here: %s\n"+
			"  3. Repeat that on each member, with the flags that it prints. Then start all servers", condition.Command(flags...))
	}
	warning, err := in.mayRestore(ctx, r.others)
	if warning != "" && err == nil {
		in.p.Note(warning)
	}
	return err
}

// steps lists what will be done to the server. from is "" if nothing is restored.
func (in *installation) steps(from string) []string {
	lines := []string{"The steps:"}
	add := func(due bool, text string) {
		if due {
			lines = append(lines, fmt.Sprintf("  %d. %s.", len(lines), text))
		}
	}
	byHand := !in.UnderSystemd && in.running != nil
	add(in.serves(), "Save a snapshot of the running server next to "+in.rescueStem())
	add(in.active, "Stop keelson.service")
	add(byHand, "Exit here, so that you can stop the server and run the command again")
	add(from != "", "Restore "+from+" to "+describeDestination(&in.opts))
	add(in.opts.Datastore == "", "Set the old data of "+in.opts.DataDir+" aside, if there is any")
	add(in.active, "Start keelson.service")
	add(in.UnderSystemd && !in.active, "Enable and start keelson.service")
	return lines
}

func (r *replacement) describePlan() []string {
	lines := r.in.steps(r.request.From.Name)
	if newest := r.request.At.Revision == 0 && r.request.At.Time.IsZero(); r.present.Revision > r.shown.At.Revision {
		line := fmt.Sprintf("The server's own data is newer: it reaches revision %d.", r.present.Revision)
		if newest && r.in.serves() && r.ownBackup && r.in.opts.BackupContinuous != 0 {
			line += " Writes that it adds to the backup when it stops are restored too."
		}
		lines = append(lines, line, "Users, roles and whether authentication is enabled are restored too.")
	}
	if text := r.describeNewer(r.shown); text != "" {
		lines = append(lines, strings.Split(text, "\n")...)
	}
	if len(r.others) > 0 {
		lines = append(lines, fmt.Sprintf("Afterwards, discard the old data on %s before a server starts there: %s", namesOf(r.others), r.in.rejoinCommand()))
	}
	if r.in.opts.Datastore != "" {
		lines = append(lines, "Stop all other servers of this database first.")
	}
	return append(lines, "Stop every kube-apiserver and other client first.")
}

// describeNewer points out a saved snapshot with writes that the restore lacks. It returns "" if there is none.
func (r *replacement) describeNewer(result restore.Result) string {
	saved := r.in.newestRescued()
	if saved.revision <= result.At.Revision {
		return ""
	}
	return fmt.Sprintf("The saved snapshot is newer than the restored revision %d: it reaches revision %d. To restore it instead, run:\n  %s",
		result.At.Revision, saved.revision, r.in.command("--from="+saved.path))
}

// askToStop ends a run with --dir while the server runs.
func (r *replacement) askToStop() error {
	text := fmt.Sprintf("%v still runs. Stop it, and run the command again", r.in.running)
	if at := r.request.At.Time; !at.IsZero() {
		text += ", with --to=" + at.UTC().Format(time.RFC3339Nano) + " for the same moment"
	}
	return errors.New(text + ". Its data was not changed")
}

// restore is called when the server has stopped.
func (r *replacement) restore(ctx context.Context, old *restore.Aside) (result restore.Result, err error) {
	in := r.in
	defer func() {
		if err != nil && ctx.Err() != nil && !errors.Is(err, restore.ErrUnsynced) && !errors.Is(err, restore.ErrDisplaced) {
			err = errors.New("interrupted: nothing was restored")
		}
	}()
	_, refusal := in.mayRestore(ctx, r.others) // the question may have taken long
	if err := errors.Join(refusal, in.makeDirs()); err != nil {
		return result, err
	}
	opts := in.opts
	opts.Peers = r.own.String() // any peer may get the data
	to := targetOf(&opts)
	if in.running != nil || in.active {
		last, _ := to.Look(ctx) // damaged data leave the revision that the server has told
		r.request.Seen = max(r.request.Seen, last.Revision, in.newestRescued().revision)
	}
	if err := r.reopen(ctx); err != nil {
		return result, err
	}
	request := r.request
	if bar := in.p.Progress(); bar.Terminal() {
		request.Progress = bar.Meter(display.Rows)
		defer bar.Clear()
	}
	in.p.Note("Restoring.")
	if result, err = to.Replace(ctx, request, old); err != nil {
		err = fmt.Errorf("restore to %s: %w", describeDestination(&opts), err)
	}
	return result, err
}

// reopen lists a continuous backup again, because a stop adds the last writes to it. The newest moment gains those writes.
// A named moment stays the one that the user was shown.
func (r *replacement) reopen(ctx context.Context) error {
	if r.shown.Timeline == "" {
		return nil
	}
	o := r.from
	o.Store = r.shown.Store.String()
	from, err := source.Find(ctx, o)
	if err != nil {
		return err
	}
	_ = r.request.From.Close() // it was only read
	r.request.From = from
	at := &r.request.At
	if at.Revision == 0 && at.Time.IsZero() {
		return nil
	}
	at.Timeline = r.shown.Timeline
	if at.Revision != 0 {
		return nil
	}
	state, err := from.Open(ctx, *at)
	if err != nil {
		return err
	}
	if state.At.Revision != r.shown.At.Revision { // the time lay beyond the end of the backup
		*at = source.Moment{Revision: r.shown.At.Revision, Timeline: r.shown.Timeline}
	}
	return state.Close()
}

func describeAside(old restore.Aside) string {
	if len(old.Dirs) == 0 {
		return ""
	}
	return "The old data is in " + human.Escape(strings.Join(old.Dirs, " and ")) + ". Remove it when you no longer need it.\n"
}

func (r *replacement) report(result restore.Result, saved rescued, old restore.Aside) string {
	in := r.in
	var b strings.Builder
	b.WriteString(describeRestored(result, r.request.From, &in.opts))
	b.WriteString(describeAlarms(result))
	b.WriteString(describeAside(old))
	if saved.path != "" {
		b.WriteString("A snapshot of the old server is in " + human.Escape(saved.path) + ".\n")
	}
	if text := r.describeNewer(result); text != "" {
		b.WriteString(text + "\n")
	}
	if in.opts.PKIDir != "" {
		b.WriteString("All join tokens are now invalid. Revocations and evictions stay in force if this machine or the backup has them: see 'keelson cert list'.\n")
	}
	switch {
	case in.opts.Datastore != "":
		b.WriteString("Start the other servers of this database again.\n")
	case len(r.others) == 0:
	case r.request.Alone:
		fmt.Fprintf(&b, "\nThis member serves at once. Its writes are on one disk until another has joined. Never start %s on the old data again. Run there:\n  %s\n",
			namesOf(r.others), in.rejoinCommand())
	case in.opts.PKIDir != "" && selfmanage.SizeFor(len(r.others)+1, in.opts.Witness != "") == 1:
		fmt.Fprintf(&b, "\nNever start %s on the old data again. When this server runs, run there:\n  %s\n", namesOf(r.others), in.rejoinCommand())
	default:
		fmt.Fprintf(&b, "\nThis member serves once the others have joined. If a machine is lost, restore again with --alone. When this server runs, run on %s:\n  %s\n",
			namesOf(r.others), in.rejoinCommand())
	}
	b.WriteString("\nKeep every kube-apiserver stopped until the server serves.\n")
	return b.String()
}

// planRevocations reads the revocations beside the source, and warns of their effect on the server's --pki-dir. The server itself
// reads only those in its own backup. Revocations that cannot be read do not prevent a restore.
func (r *replacement) planRevocations(ctx context.Context) error {
	o, p := &r.in.opts, r.in.p
	if o.PKIDir == "" {
		return nil
	}
	place, err := source.OpenPlaceOf(r.from)
	if err != nil || place == nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	if r.excerpts, err = pki.ReadExcerpts(ctx, place); err != nil {
		p.Warn(r.from.Name, "revoked certificates may be valid again, because their list cannot be read: "+err.Error())
	}
	dir, err := pki.Open(o.PKIDir, o.Machine)
	if err != nil {
		return fmt.Errorf("the server would not start with its pki-dir: %w", err)
	}
	for _, warning := range dir.Foresee(r.excerpts) {
		p.Warn(o.PKIDir, warning)
	}
	return nil
}

// heedRevocations applies the revocations that the plan has shown. It is called when the store is restored, and the server still stopped.
func (r *replacement) heedRevocations() {
	o := &r.in.opts
	if len(r.excerpts) == 0 {
		return
	}
	dir, err := pki.Open(o.PKIDir, o.Machine)
	if err == nil {
		err = dir.Heed(r.excerpts)
	}
	if err != nil {
		r.in.p.Warn(o.PKIDir, "revoked certificates may be valid again, because their list cannot be saved: "+err.Error())
	}
}
