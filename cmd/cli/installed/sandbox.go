package installed

import (
	"context"
	"net/netip"
	"net/url"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file knows what the unit's sandbox keeps from the server. It follows systemd.exec(5).

// Sandbox has the unit's restrictions. The zero value restricts nothing.
type Sandbox struct {
	unit unit
	root string
}

// Barrier is a setting of the unit that keeps the server from writing to a directory and to all below it.
type Barrier struct {
	Setting, Dir string
	// Hides is set if the server cannot read there either.
	Hides bool
	// Private is set if the server gets an empty directory in its place. systemd deletes that one at each stop.
	Private bool
}

// Sandbox returns the zero value if there is no unit, as with --dir.
func (p *Layout) Sandbox(ctx context.Context) Sandbox {
	u, _ := p.show(ctx) // faultsOfUnit reports the error
	return Sandbox{u, p.program.Root}
}

// HasPrivateNetwork reports whether the server has only a loopback device of its own.
func (s Sandbox) HasPrivateNetwork() bool {
	return s.isOn("PrivateNetwork") && s.unit.one("NetworkNamespacePath")+s.unit.one("JoinsNamespaceOf") == ""
}

func (s Sandbox) isOn(setting string) bool {
	return !slices.Contains([]string{"", "no", "n", "false", "f", "off", "0"}, strings.ToLower(s.unit.one(setting)))
}

// BarrierTo returns what keeps the server from writing to an absolute path, or nil.
func (s Sandbox) BarrierTo(path string) *Barrier {
	barriers := s.barriers()
	if len(barriers) == 0 {
		return nil
	}
	target := disk.ResolvePathBriefly(path)
	for _, b := range barriers {
		dir := filepath.Join(s.root, b.Dir)
		// The server can follow a link that it cannot change.
		if !disk.PathWithin(target, dir) && !(b.Hides && disk.PathWithin(filepath.Clean(path), dir)) {
			continue
		}
		opens := func(entry string) bool {
			open := disk.ResolvePathBriefly(filepath.Join(s.root, entry))
			// Only systemd knows the value of a specifier. For one and the same path the barrier wins.
			return strings.Contains(entry, "%") || disk.PathWithin(target, open) && disk.PathWithin(open, dir) && (open != dir || b.Setting != "ReadOnlyPaths")
		}
		if !slices.ContainsFunc(s.openings(b), opens) {
			return &b
		}
	}
	return nil
}

// barriers returns those that hide first.
func (s Sandbox) barriers() (all []Barrier) {
	add := func(b Barrier, dirs ...string) {
		for _, b.Dir = range dirs {
			all = append(all, b)
		}
	}
	if s.isOn("PrivateTmp") {
		add(Barrier{Setting: "PrivateTmp", Hides: true, Private: true}, "/tmp", "/var/tmp")
	}
	add(Barrier{Setting: "InaccessiblePaths", Hides: true}, s.paths("InaccessiblePaths")...)
	if s.isOn("ProtectHome") {
		add(Barrier{Setting: "ProtectHome", Hides: s.unit.one("ProtectHome") != "read-only"}, remedy.HomeDirs...)
	}
	add(Barrier{Setting: "ReadOnlyPaths"}, s.paths("ReadOnlyPaths")...)
	switch system := (Barrier{Setting: "ProtectSystem"}); {
	case s.unit.one("ProtectSystem") == "strict":
		add(system, "/")
	case s.unit.one("ProtectSystem") == "full":
		add(system, "/etc", "/usr", "/boot", "/efi")
	case s.isOn("ProtectSystem"):
		add(system, "/usr", "/boot", "/efi")
	}
	return all
}

// openings returns the directories that stay writable if they lie behind a barrier.
func (s Sandbox) openings(b Barrier) []string {
	dirs := slices.Concat(s.paths("BindPaths"), s.unit.madeDirs())
	if !b.Hides {
		dirs = append(dirs, s.paths("ReadWritePaths")...)
	}
	if b.Setting == "ProtectSystem" && b.Dir == "/" { // other settings decide about these
		dirs = slices.Concat(dirs, remedy.HomeDirs, []string{"/dev"})
	}
	return dirs
}

// paths returns a list of the unit. Of a bind mount it returns the path that the server sees.
func (s Sandbox) paths(setting string) (all []string) {
	for _, entry := range splitQuoted(s.unit.one(setting)) {
		parts := strings.Split(strings.TrimLeft(entry, "-+"), ":")
		all = append(all, filepath.Clean(parts[min(1, len(parts)-1)]))
	}
	return all
}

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
