package selfcheck

import (
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/status/diagnose"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
)

// packagedService is the unit that the packages install.
const packagedService = "keelson"

// SiteOf says how the server is run, so that a remedy can name its file of settings and its service.
func SiteOf(o *config.Options, ownsProcess bool) remedy.Site {
	site := remedy.Site{Name: o.Name, File: config.AbsoluteIfSet(o.ConfigFile)}
	isService := o.Machine.Unit == packagedService || o.Machine.Network == nil && RunsAsService()
	if ownsProcess && isService {
		site.Service = packagedService
		site.Alike = o.PKIDir != ""
		if u, err := user.Current(); err == nil && u.Uid != "0" {
			site.User, site.Dirs = u.Username, ownDirs(o)
		}
	}
	return site
}

// ownDirs returns the directories of the settings, the keys and the data.
func ownDirs(o *config.Options) (dirs []string) {
	all := []string{o.PKIDir, o.DataDir, o.WALDir}
	if o.ConfigFile != "" {
		all = slices.Insert(all, 0, filepath.Dir(o.ConfigFile))
	}
	for _, dir := range all {
		if dir != "" && (dir != o.DataDir || o.HasFiles()) {
			dirs = append(dirs, restore.Absolute(dir))
		}
	}
	return dirs
}

// ClientOf describes a server for the plans about its database.
func ClientOf(o *config.Options) diagnose.Client {
	return diagnose.Client{PasswordFile: config.AbsoluteIfSet(o.DatastorePasswordFile)}
}

// InstallationOf recognizes the layouts of package installed.
func InstallationOf(site remedy.Site, pkiDir string) selfmanage.Installation {
	dir := filepath.Dir(site.File)
	switch invited := pkiDir != "" && filepath.Base(site.File) == "keelson.yaml"; {
	case invited && dir == filepath.Dir(config.AbsoluteIfSet(pkiDir)):
		return selfmanage.Installation{Dir: dir}
	case site.Service != "", invited && strings.HasSuffix(dir, "/etc/keelson"):
		return selfmanage.Installation{Packaged: true}
	case invited: // the certificates were moved
		return selfmanage.Installation{Dir: dir}
	}
	return selfmanage.Installation{}
}

// RunsAsService reports whether this process belongs to the system's keelson.service.
func RunsAsService() bool {
	groups, _ := os.ReadFile("/proc/self/cgroup") // other systems have no systemd
	return strings.Contains(string(groups), "/"+packagedService+".service\n") && !strings.Contains(string(groups), "/user@")
}

// SetUpDir returns the --dir of keelson init or keelson join. It returns "" if they have used the package's places, or were not used.
func SetUpDir(o *config.Options) string {
	return InstallationOf(remedy.Site{File: config.AbsoluteIfSet(o.ConfigFile)}, o.PKIDir).Dir
}

// CorrectSettings returns the step for a mistake that the condition's text describes.
func CorrectSettings(o *config.Options) remedy.Step {
	if o.ConfigFile == "" {
		return remedy.Correct("the server's flags")
	}
	return remedy.Correct(restore.Absolute(o.ConfigFile))
}
