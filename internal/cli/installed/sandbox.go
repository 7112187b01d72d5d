package installed

import (
	"context"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/status/remedy"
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
	target := mounts.ResolveBriefly(path)
	for _, b := range barriers {
		dir := filepath.Join(s.root, b.Dir)
		// The server can follow a link that it cannot change.
		if !mounts.Within(target, dir) && !(b.Hides && mounts.Within(filepath.Clean(path), dir)) {
			continue
		}
		opens := func(entry string) bool {
			open := mounts.ResolveBriefly(filepath.Join(s.root, entry))
			// Only systemd knows the value of a specifier. For one and the same path the barrier wins.
			return strings.Contains(entry, "%") || mounts.Within(target, open) && mounts.Within(open, dir) && (open != dir || b.Setting != "ReadOnlyPaths")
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
