package installed

import (
	"context"
	"net/netip"
	"net/url"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// conflictsWithSandbox returns the first setting that the unit's sandbox defeats. A server may start in spite of it.
func (s *Service) conflictsWithSandbox(ctx context.Context) []condition.Condition {
	if s.Unread != nil {
		return nil
	}
	o, sandbox := &s.Options, s.Sandbox(ctx)
	if sandbox.HasPrivateNetwork() && slices.ContainsFunc(o.ListenClientURLs, isReachable) {
		open := correctUnit()
		open[0].Note = "Remove PrivateNetwork"
		return unsafeRestart("the unit's PrivateNetwork keeps all clients from a server that it starts", remedy.Do(append(open, remedy.Restart())...))
	}
	type place struct {
		what, dir string
		causes    []condition.Name
	}
	places := []place{
		{"the backup", o.BackupDestination().Dir(), []condition.Name{condition.BackupFailing, condition.BackupLate, condition.BackupLost, condition.BackupSameDisk}},
		{"the witness", o.Witness, []condition.Name{condition.NoFailover}},
	}
	if o.Datastore == "" {
		places = append([]place{{"the data", o.DataDir, nil}, {"the Raft log", o.WALDir, nil}}, places...)
	}
	for _, p := range places {
		if !filepath.IsAbs(p.dir) {
			continue
		}
		if b := sandbox.BarrierTo(p.dir); b != nil {
			found := s.barred(p.what, p.dir, b)
			found[0].Causes = p.causes
			return found
		}
	}
	return nil
}

func (s *Service) barred(what, dir string, b *Barrier) []condition.Condition {
	elsewhere := remedy.Correct(s.settingsFile()).Noting("It needs a directory elsewhere, such as in /mnt, /srv or /var/backups")
	if b.Private {
		return unsafeRestart("the unit's "+b.Setting+" replaces "+b.Dir+", so "+what+" in "+dir+" is deleted whenever the server stops",
			remedy.Do(elsewhere, remedy.Restart()).Losing("what the server has written there, unless keelson snapshot save copies the store first"))
	}
	open := correctUnit()
	open[0].Note = "Its " + b.Setting + " must not cover " + b.Dir
	if b.Setting == "ProtectSystem" {
		open[0].Note = "It needs the line ReadWritePaths=-" + dir + ". That directory must exist at each start, and belong to the server's user"
	}
	return unsafeRestart("the unit's "+b.Setting+" keeps the server from writing "+what+" to "+dir,
		remedy.If("that is the right directory", append(open, remedy.Restart())...).OrIf("it is the wrong one", remedy.Correct(s.settingsFile()), remedy.Restart()))
}

// isReachable reports whether other machines may call at a URL.
func isReachable(u url.URL) bool {
	ip, _ := netip.ParseAddr(u.Hostname()) // a name is not known to be a loopback address
	return !strings.HasPrefix(u.Scheme, "unix") && !ip.IsLoopback() && u.Hostname() != "localhost"
}
