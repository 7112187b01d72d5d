package installed

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/config"
)

// packaged has the variables that keelson.env sets as it comes in the package. All releases have set the same.
var packaged = variables{
	"ETCD_LISTEN_CLIENT_URLS":    "http://127.0.0.1:2379",
	"ETCD_ADVERTISE_CLIENT_URLS": "http://127.0.0.1:2379",
}

// Launch is how the server is started.
type Launch struct {
	// Args lacks the name of the binary.
	Args []string
	// Environ has NAME=VALUE, sorted. It is empty with --dir, where the variables are those of the user's shell.
	Environ []string

	// Edited is set if the server has other settings than the package gave it, also if "keelson init" wrote them. Comments, order and
	// quotes do not count. A keelson.yaml counts only once the service uses it. With --dir, Edited is set if that file exists.
	Edited bool

	layout *Layout
	env    variables
	found  bool // a file of settings exists, or the unit has settings
	// multiline names a variable of the server whose value has several lines, and multilineFile is its file.
	multiline, multilineFile string
}

// Getenv returns the value of one of the server's variables, or "".
func (l Launch) Getenv(name string) string { return l.env[name] }

// Options returns the settings with which the server would start, completed and checked. The package's unedited keelson.env is a
// valid file of settings here. The error may be ErrNoSettings.
func (l Launch) Options() (config.Options, error) {
	p := l.layout
	if !l.found {
		return config.Options{}, fmt.Errorf("%w in %s", ErrNoSettings, p.SettingsDir)
	}
	o, _, err := config.Load(config.Input{Args: l.Args, Environ: l.Environ, Machine: p.program.Machine}) // the server logs the warnings
	if err != nil {
		return o, invalidError{Dir: p.SettingsDir, File: p.fileOf(l), Cause: err}
	}
	return o, nil
}

// theUnit stands for the files of the service's unit, in a sentence.
const theUnit = "the unit keelson.service (systemctl cat keelson shows its files)"

func (p *Layout) fileOf(l Launch) string {
	namesFile := func(arg string) bool {
		return strings.HasSuffix(arg, p.ConfigFile) || strings.TrimLeft(arg, "-") == "config-file"
	}
	switch {
	case slices.ContainsFunc(l.Args, func(arg string) bool { return !namesFile(arg) }):
		return theUnit
	case len(l.Args) > 0:
		return p.ConfigFile
	}
	return cmp.Or(l.Getenv("ETCD_CONFIG_FILE"), p.EnvFile)
}

// invalidError says that the server would refuse its settings.
type invalidError struct {
	Dir, File string
	// Cause is not wrapped, because it is not the caller's wrong usage.
	Cause error
}

func (e invalidError) Error() string {
	return fmt.Sprintf("the server would not start with the settings in %s: %v", e.Dir, e.Cause)
}

// envFileError says that systemd could not use a file of variables.
type envFileError struct {
	Path string
	error
}

func (e envFileError) Unwrap() error { return e.error }

// Launch returns the arguments and the variables with which the server would start now. The error may be ErrNotInstalled.
func (p *Layout) Launch() (Launch, error) {
	if !p.UnderSystemd {
		_, err := os.Stat(p.ConfigFile)
		l := Launch{Args: []string{"--config-file", p.ConfigFile}, found: err == nil, Edited: err == nil, layout: p}
		if errors.Is(err, fs.ErrNotExist) {
			err = nil
		}
		return l, err
	}
	u, err := p.show(context.Background())
	if err != nil {
		return Launch{}, err
	}
	l := Launch{layout: p, env: variables{}}
	if l.Args, err = u.arguments(); err != nil {
		return Launch{}, err
	}
	for _, entry := range splitQuoted(u.one("Environment")) {
		name, value, _ := strings.Cut(entry, "=")
		l.env[name] = value
		stock := name == "ETCD_NAME" || name == "ETCD_DATA_DIR" && value == p.DataDir
		l.Edited = l.Edited || ofServer(name) && !stock
	}
	for _, entry := range u["EnvironmentFiles"] {
		if err := p.addFiles(&l, entry); err != nil {
			return Launch{}, err
		}
	}
	for _, entry := range splitQuoted(u.one("UnsetEnvironment")) {
		if name, value, exact := strings.Cut(entry, "="); !exact || l.env[name] == value {
			delete(l.env, name)
			l.Edited = l.Edited || ofServer(name)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(l.env)) {
		l.Environ = append(l.Environ, name+"="+l.env[name])
	}
	l.Edited = l.Edited || len(l.Args) > 0
	l.found = l.found || l.Edited
	return l, nil
}

func ofServer(variable string) bool {
	return strings.HasPrefix(variable, "ETCD_") || strings.HasPrefix(variable, "KEELSON_")
}

// addFiles adds the variables of one EnvironmentFile to l. systemctl prints it as "PATTERN (ignore_errors=yes)".
func (p *Layout) addFiles(l *Launch, entry string) error {
	pattern, optional := strings.CutSuffix(entry, " (ignore_errors=yes)")
	pattern = strings.TrimSuffix(pattern, " (ignore_errors=no)")
	paths := []string{pattern}
	if strings.ContainsAny(pattern, "*?[") {
		var err error
		if paths, err = filepath.Glob(pattern); err != nil {
			return fmt.Errorf("keelson.service has EnvironmentFile=%s: %w", pattern, err)
		}
	}
	for _, path := range paths {
		data, err := os.ReadFile(path)
		switch {
		case errors.Is(err, fs.ErrNotExist) && optional:
			continue
		case errors.Is(err, fs.ErrPermission):
			return fmt.Errorf("read the settings of keelson.service: %w. Run the command as root", err)
		case err != nil:
			return envFileError{path, fmt.Errorf("read the settings of keelson.service: %w", err)}
		}
		inFile, err := parseEnvFile(string(data))
		if errors.Is(err, errAmbiguous) {
			return fmt.Errorf("%s: %w", path, err)
		} else if err != nil {
			return envFileError{path, fmt.Errorf("%s: %w", path, err)}
		}
		l.found = true
		for name, value := range inFile {
			l.env[name] = value
			if ofServer(name) && strings.ContainsAny(value, lineEnds) && name > l.multiline { // always the same one
				l.multiline, l.multilineFile = name, path
			}
			if stock, ok := packaged[name]; !ok || value != stock {
				l.Edited = l.Edited || path == p.EnvFile || ofServer(name)
			}
		}
	}
	return nil
}

// arguments returns the server's arguments in ExecStart, which systemctl prints as "{ path=P ; argv[]=A B ; ignore_errors=no ; … }".
// The words have lost their quotes there. So only flags are accepted, each with at most one value, and without variables.
func (u unit) arguments() ([]string, error) {
	path, rest, _ := strings.Cut(strings.TrimPrefix(u.one("ExecStart"), "{ path="), " ; argv[]=")
	line, _, ok := strings.Cut(rest, " ; ignore_errors=")
	refuse := func(why string) error {
		return fmt.Errorf("the settings of keelson.service are unknown, because its ExecStart (%s) %s. "+
			"Let it run keelson without arguments, and put the settings into /etc/keelson/keelson.env. See: systemctl cat keelson", human.Escape(line), why)
	}
	args := strings.Fields(line)
	if !ok || len(u["ExecStart"]) != 1 || len(args) == 0 || filepath.Base(path) != "keelson" {
		return nil, refuse("does not run keelson itself")
	}
	if args = args[1:]; len(args) > 0 && args[0] == "serve" {
		args = args[1:]
	}
	for i, arg := range args {
		isValue := i > 0 && strings.HasPrefix(args[i-1], "-") && !strings.Contains(args[i-1], "=")
		switch {
		case strings.ContainsAny(arg, `$"'\`):
			return nil, refuse("has variables or quotes")
		case !strings.HasPrefix(arg, "-") && !isValue:
			return nil, refuse("has the word " + human.Escape(arg) + ", which is not a flag of the server")
		}
	}
	return args, nil
}

// splitQuoted splits a list as systemctl prints it. An entry with special characters is in double quotes, and has backslashes.
func splitQuoted(list string) (entries []string) {
	var entry []byte
	quoted := false
	for i := 0; i < len(list); i++ {
		switch c := list[i]; {
		case c == '"':
			quoted = !quoted
		case c == '\\' && quoted && i+1 < len(list):
			i++
			c = list[i]
			if control := strings.IndexByte("abfnrtv", c); control >= 0 {
				c = "\a\b\f\n\r\t\v"[control]
			}
			entry = append(entry, c)
		case c == ' ' && !quoted:
			entries = append(entries, string(entry))
			entry = nil
		default:
			entry = append(entry, c)
		}
	}
	return slices.DeleteFunc(append(entries, string(entry)), func(e string) bool { return e == "" })
}

// variables maps names to values.
type variables map[string]string

const (
	lineEnds = "\n\r"
	blanks   = " \t"
)

var (
	validName = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]*$`)
	// Before version 254, systemd continues a comment whose line ends in a backslash.
	commentEnd    = regexp.MustCompile(`^[^\n\r]*`)
	oldCommentEnd = regexp.MustCompile(`^(?s:[^\n\r\\]|\\.?)*`)
)

var errAmbiguous = errors.New("a comment ends in a backslash, so some versions of systemd skip the next line: remove the backslash")

// parseEnvFile reads a file as systemd reads an EnvironmentFile (see systemd.exec(5)). It skips lines without "=" or with an invalid
// name, and the last assignment wins. It refuses a file that systemd would drop, or that versions of systemd read differently.
func parseEnvFile(text string) (variables, error) {
	if strings.Contains(text, "\x00") {
		return nil, errors.New("the file has a NUL byte: save it as UTF-8")
	}
	env, err := assignments(text, commentEnd)
	if err != nil {
		return nil, err
	}
	if old, _ := assignments(text, oldCommentEnd); !maps.Equal(env, old) {
		return nil, errAmbiguous
	}
	return env, nil
}

func assignments(text string, comment *regexp.Regexp) (variables, error) {
	env := variables{}
	for {
		text = strings.TrimLeft(text, blanks+lineEnds)
		if text == "" {
			return env, nil
		}
		if text[0] == '#' || text[0] == ';' {
			text = text[len(comment.FindString(text)):]
			continue
		}
		end := 1 + strings.IndexAny(text[1:], "="+lineEnds) // the first character belongs to the name, even if it is "="
		if end == 0 {
			return env, nil
		}
		if text[end] != '=' {
			text = text[end:]
			continue
		}
		name := strings.TrimRight(text[:end], blanks)
		var value string
		value, text = cutValue(text[end+1:])
		if !utf8.ValidString(name) || !utf8.ValidString(value) {
			return nil, fmt.Errorf("the line of %q is not valid UTF-8, so systemd ignores the whole file: save it as UTF-8", name)
		}
		if validName.MatchString(name) {
			env[name] = value
		}
	}
}

// cutValue returns the value at the start of text. A value is any number of quoted parts, and then a part without quotes.
func cutValue(text string) (value, rest string) {
	for {
		text = strings.TrimLeft(text, blanks)
		var part string
		switch {
		case strings.HasPrefix(text, "'"):
			part, text, _ = strings.Cut(text[1:], "'")
		case strings.HasPrefix(text, `"`):
			part, text = cutDoubleQuoted(text[1:])
		default:
			part, text = cutUnquoted(text)
			return value + part, text
		}
		value += part
	}
}

func cutDoubleQuoted(text string) (part, rest string) {
	var b []byte
	for i := 0; i < len(text); i++ {
		switch c := text[i]; {
		case c == '"':
			return string(b), text[i+1:]
		case c != '\\':
			b = append(b, c)
		case i+1 < len(text):
			i++
			if strings.IndexByte("\"\\`$", text[i]) >= 0 {
				b = append(b, text[i])
			} else if text[i] != '\n' {
				b = append(b, c, text[i])
			}
		}
	}
	return string(b), ""
}

// cutUnquoted reads to the end of the line. Quotes and "#" are ordinary characters here.
func cutUnquoted(text string) (part, rest string) {
	var b []byte
	kept := 0 // the length without trailing blanks
	for i := 0; i < len(text); i++ {
		switch c := text[i]; {
		case strings.IndexByte(lineEnds, c) >= 0:
			return string(b[:kept]), text[i:]
		case c == '\\':
			if i++; i < len(text) && strings.IndexByte(lineEnds, text[i]) < 0 {
				b = append(b, text[i])
			}
			kept = len(b)
		default:
			if b = append(b, c); strings.IndexByte(blanks, c) < 0 {
				kept = len(b)
			}
		}
	}
	return string(b[:kept]), ""
}
