package installed

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// This file reads the unit from its files, as the next boot will. A server cannot ask systemd, because that needs root or D-Bus.

// unitDirs is the search path of systemd.unit(5). An earlier directory wins.
var unitDirs = []string{
	"etc/systemd/system.control", "run/systemd/system.control", "run/systemd/transient", "run/systemd/generator.early", "etc/systemd/system",
	"run/systemd/system", "run/systemd/generator", "usr/local/lib/systemd/system", "lib/systemd/system", "usr/lib/systemd/system", "run/systemd/generator.late",
}

// findUnit returns the path of a unit's file, or "".
func (p *Layout) findUnit(name string) string {
	for _, dir := range unitDirs {
		if path := filepath.Join(p.program.Root, dir, name); !missing(path) {
			return path
		}
	}
	return ""
}

// readUnit returns what "systemctl show" would print after a reload, as far as this package uses it.
func (p *Layout) readUnit() (unit, error) {
	main := p.findUnit(unitName)
	if info, err := os.Stat(main); err != nil {
		return unit{"LoadState": {"not-found"}}, nil
	} else if info.Size() == 0 { // as is a link to /dev/null
		return unit{"LoadState": {"masked"}}, nil
	}
	u := unit{"LoadState": {"loaded"}}
	for _, path := range append([]string{main}, p.dropIns()...) {
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		u.assign(string(text))
	}
	if len(u["ExecStart"]) != 1 {
		u["LoadState"] = []string{"bad-setting"}
	}
	if len(u["WantedBy"]) > 0 && !p.isWanted() {
		u["UnitFileState"] = []string{"disabled"}
	}
	return u, nil
}

// dropIns returns their paths in the order in which they apply.
func (p *Layout) dropIns() (paths []string) {
	byName := map[string]string{}
	for _, dir := range slices.Backward(unitDirs) {
		for _, path := range p.glob(dir, unitName+".d/[^.]*.conf") {
			byName[filepath.Base(path)] = path
		}
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		paths = append(paths, byName[name])
	}
	return paths
}

// isWanted reports whether a link makes another unit start the service.
func (p *Layout) isWanted() bool {
	return slices.ContainsFunc(unitDirs, func(dir string) bool { return len(p.glob(dir, "*/"+unitName)) > 0 })
}

func (p *Layout) glob(dir, pattern string) []string {
	paths, _ := filepath.Glob(filepath.Join(p.program.Root, dir, pattern)) // the patterns are valid
	return paths
}

// assign applies the lines of one file. Like systemd, it skips those that it does not understand.
func (u unit) assign(text string) {
	var section, begun string
	for line := range strings.Lines(text + "\n\n") {
		if line = strings.TrimSpace(line); strings.HasPrefix(line, "#") || strings.HasPrefix(line, ";") {
			continue
		}
		if part, continues := strings.CutSuffix(line, `\`); continues {
			begun += part + " "
			continue
		}
		line, begun = begun+line, ""
		if strings.HasPrefix(line, "[") {
			section = line
		} else if key, value, ok := strings.Cut(line, "="); ok {
			u.set(section, strings.TrimSpace(key), strings.TrimSpace(value))
		}
	}
}

func (u unit) set(section, key, value string) {
	if kind, isOld := strings.CutSuffix(key, "Directories"); isOld { // as in ReadWriteDirectories
		key = kind + "Paths"
	}
	shown := value
	switch optional := strings.HasPrefix(value, "-"); section + key {
	case "[Service]User", "[Service]Group", "[Service]WorkingDirectory",
		"[Service]ProtectHome", "[Service]ProtectSystem", "[Service]PrivateTmp", "[Service]PrivateNetwork", "[Service]NetworkNamespacePath":
		delete(u, key)
	case "[Service]ExecStart", "[Service]ExecStartPre":
		line := strings.TrimLeft(value, "-@:+!")
		path, _, _ := strings.Cut(strings.ReplaceAll(line, "\t", " "), " ")
		shown = fmt.Sprintf("{ path=%s ; argv[]=%s ; ignore_errors=%s ; }", path, line, yesOrNo[optional])
	case "[Service]EnvironmentFile":
		key, shown = "EnvironmentFiles", fmt.Sprintf("%s (ignore_errors=%s)", strings.TrimPrefix(value, "-"), yesOrNo[optional])
	case "[Service]Environment":
		host, _ := os.Hostname() // the name then has no value
		short, _, _ := strings.Cut(host, ".")
		shown = requote(strings.NewReplacer("%%", "%%", "%H", host, "%l", short).Replace(value))
	case "[Service]UnsetEnvironment", "[Service]ReadWritePaths", "[Service]SupplementaryGroups", "[Unit]Requires", "[Install]WantedBy",
		"[Service]InaccessiblePaths", "[Service]ReadOnlyPaths", "[Service]BindPaths", "[Unit]JoinsNamespaceOf":
		shown = requote(value)
	default:
		if dirSettings[key] == "" {
			return
		}
	}
	if value == "" {
		delete(u, key)
	} else {
		u[key] = append(u[key], shown)
	}
}

// requote turns a list of a unit file into one that splitQuoted takes.
func requote(list string) string {
	var b []byte
	var quote byte
	for i := 0; i < len(list); i++ {
		switch c := list[i]; {
		case c == '\\' && i+1 < len(list):
			i++
			b = append(b, c, list[i])
		case c == quote:
			quote = 0
		case quote == 0 && (c == '"' || c == '\''):
			quote = c
		case quote == 0 && (c == ' ' || c == '\t'):
			b = append(b, `" "`...)
		case c == '"':
			b = append(b, '\\', c)
		default:
			b = append(b, c)
		}
	}
	return `"` + string(b) + `"`
}

// hasSpecifier reports whether the settings depend on a specifier, such as %d, which only systemd can resolve.
func (u unit) hasSpecifier() bool {
	return strings.Contains(u.one("ExecStart")+u.one("EnvironmentFiles"), "%") ||
		slices.ContainsFunc(splitQuoted(u.one("Environment")), func(entry string) bool { return ofServer(entry) && strings.Contains(entry, "%") })
}

var yesOrNo = map[bool]string{true: "yes", false: "no"}
