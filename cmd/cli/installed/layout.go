// Package installed knows where the settings and the files of an installed server are, and controls its systemd service. It also finds
// what keeps that service from starting. It knows no particular command. Package resolve decides when its settings count.
//
// There are two layouts. That of the package is in deploy/systemd and deploy/package. With --dir, one directory has everything, and the
// user runs the server.
//
//   - The settings are those with which the service would start now. systemd is asked for the unit, so drop-ins count. The files of
//     variables are read as systemd reads them. Package config then decides, so a configuration file turns the variables off.
//   - A unit that cannot be followed is refused. Nothing is guessed.
//   - Nothing comes from the caller's own variables.
//   - The machine is reached only through Program.Root, Program.Systemctl and Program.Journalctl. A Program without them has no package,
//     so a test cannot touch the machine on which it runs.
//
// A Layout keeps no state, and is safe for concurrent use.
package installed

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
	"syscall"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/server/condition"
)

var (
	// ErrNotInstalled says that the machine has no keelson.service, or that systemd does not run.
	ErrNotInstalled = errors.New("keelson.service is not installed")
	// ErrNoSettings says that a place has no file of settings.
	ErrNoSettings = errors.New("there are no settings")
)

// Layout has the files of one server. Its paths are absolute, and say where "keelson init" puts things. Settings that somebody has
// edited may name other paths: see Launch.
type Layout struct {
	// SettingsDir has ConfigFile and EnvFile.
	SettingsDir string
	ConfigFile  string
	// EnvFile has the variables of the service. It is "" with --dir.
	EnvFile string
	// StateDir has DataDir and PKIDir.
	StateDir string
	DataDir  string
	PKIDir   string
	// UnderSystemd is false with --dir.
	UnderSystemd bool

	program *command.Program
}

// DefineDir defines --dir.
func DefineDir(f *command.Flags, dir *string) {
	f.Own("--dir DIR", "the directory that holds the server's settings, certificates and data, in place of /etc/keelson and /var/lib/keelson. The command "+
		"then needs neither root nor systemd", func(value string) error {
		if value == "" { // an unset shell variable must not select the package's server
			return errors.New("--dir must not be empty")
		}
		*dir = value
		return nil
	})
}

// At returns the layout of --dir, or that of the package if dir is "". It reads no file, and does not ask systemd.
func At(p *command.Program, dir string) (*Layout, error) {
	if dir != "" {
		dir, err := filepath.Abs(dir)
		if err != nil {
			return nil, err
		}
		return layout(p, dir, dir), nil
	}
	if p.Root == "" || p.Systemctl == nil {
		return nil, fmt.Errorf("%w: install the package, or give --dir", ErrNotInstalled)
	}
	place := layout(p, filepath.Join(p.Root, "etc/keelson"), filepath.Join(p.Root, "var/lib/keelson"))
	place.EnvFile = filepath.Join(place.SettingsDir, "keelson.env")
	place.UnderSystemd = true
	return place, nil
}

func layout(p *command.Program, settings, state string) *Layout {
	return &Layout{
		SettingsDir: settings, ConfigFile: filepath.Join(settings, "keelson.yaml"),
		StateDir: state, DataDir: filepath.Join(state, "data"), PKIDir: filepath.Join(state, "pki"),
		program: p,
	}
}

// StartCommand returns the line with which a user starts the server.
func (p *Layout) StartCommand() string {
	if p.UnderSystemd {
		return "systemctl start keelson"
	}
	return condition.Command("keelson", "--config-file", p.ConfigFile)
}

// Dir returns --dir, or "" for the package's places.
func (p *Layout) Dir() string {
	if p.UnderSystemd {
		return ""
	}
	return p.StateDir
}

// Owner returns the user and the group that the server runs as. With --dir they are the directory's, or the caller's if it is missing.
func (p *Layout) Owner() (uid, gid int, err error) {
	if !p.UnderSystemd {
		info, err := os.Stat(p.StateDir)
		if errors.Is(err, os.ErrNotExist) {
			return os.Geteuid(), os.Getegid(), nil
		}
		if err != nil {
			return 0, 0, err
		}
		uid, gid = ownerOf(info)
		return uid, gid, nil
	}
	u, err := p.show(context.Background())
	if err != nil {
		return 0, 0, err
	}
	return lookUpOwner(cmp.Or(u.one("User"), "0"), u.one("Group"))
}

// CheckLinks keeps root from writing where a user's symbolic link leads, unless that place is the same user's.
func CheckLinks(dirs ...string) error {
	for _, dir := range dirs {
		link, linkErr := os.Lstat(filepath.Clean(dir))
		target, err := os.Stat(dir)
		if os.Geteuid() != 0 || linkErr != nil || err != nil { // the caller's next step reports an error
			continue
		}
		maker, _ := ownerOf(link)
		if holder, _ := ownerOf(target); maker != 0 && maker != holder {
			return fmt.Errorf("%s is a link of the user with ID %d, and points to a directory that this user does not own: remove the link, or check where it leads "+
				"and give that directory to the user", dir, maker)
		}
	}
	return nil
}

// lookUpOwner takes names or numbers. Without a group it returns the user's own.
func lookUpOwner(name, group string) (uid, gid int, err error) {
	if _, err := strconv.Atoi(name); err != nil || group == "" {
		lookUp := user.Lookup
		if err == nil {
			lookUp = user.LookupId
		}
		u, err := lookUp(name)
		if err != nil {
			return 0, 0, fmt.Errorf("keelson.service runs as the user %s: %w. Create the user with: systemd-sysusers keelson.conf", name, err)
		}
		name, group = u.Uid, cmp.Or(group, u.Gid)
	}
	if _, err := strconv.Atoi(group); err != nil {
		g, err := user.LookupGroup(group)
		if err != nil {
			return 0, 0, fmt.Errorf("keelson.service runs in the group %s: %w. Create the group with: systemd-sysusers keelson.conf", group, err)
		}
		group = g.Gid
	}
	uid, err = strconv.Atoi(name)
	gid, groupErr := strconv.Atoi(group)
	return uid, gid, errors.Join(err, groupErr)
}

func ownerOf(info os.FileInfo) (uid, gid int) {
	stat := info.Sys().(*syscall.Stat_t)
	return int(stat.Uid), int(stat.Gid)
}

// MakeDir creates a private directory for the server, unless the path exists. The directory never has its name without its owner.
func (p *Layout) MakeDir(path string) error {
	if !missing(path) {
		return disk.SyncPath(path)
	}
	uid, gid, err := p.Owner()
	if err != nil {
		return err
	}
	parent := filepath.Dir(path)
	if err := MakeParents(parent); err != nil {
		return err
	}
	temp, err := os.MkdirTemp(parent, ".keelson-new-")
	if err != nil {
		return err
	}
	if uid != os.Geteuid() {
		err = os.Lchown(temp, uid, gid)
	}
	if err == nil {
		err = disk.RenameFile(temp, path)
	}
	if err != nil {
		return errors.Join(fmt.Errorf("create %s for the user with ID %d: %w", path, uid, err), os.Remove(temp))
	}
	return disk.SyncPath(path)
}

// MakeParents creates directories that the server can pass, whatever the umask is.
func MakeParents(dir string) error {
	if !missing(dir) {
		return disk.SyncPath(dir)
	}
	if err := MakeParents(filepath.Dir(dir)); err != nil {
		return err
	}
	if err := disk.MkdirSynced(dir); err != nil {
		return err
	}
	return os.Chmod(dir, 0o755)
}

func missing(path string) bool {
	_, err := os.Lstat(path)
	return errors.Is(err, fs.ErrNotExist)
}
