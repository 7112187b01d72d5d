package setupcmd

import (
	"fmt"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"sigs.k8s.io/yaml"
)

// settingsFile is the future keelson.yaml.
type settingsFile struct {
	lines []located
}

// located is a text that names files of secrets. The checks find those files at other paths than the server.
type located func(at locator) string

// locator returns the path of a secret's file, by its name.
type locator func(name string) string

func inDirectory(dir string) locator {
	return func(name string) string { return filepath.Join(dir, name) }
}

func fixed(text string) located { return func(locator) string { return text } }

func secretPath(name string) located {
	return func(at locator) string { return at(name) }
}

// comment adds a line of comment. Text from the user must go through strconv.Quote.
func (f *settingsFile) comment(text string) { f.lines = append(f.lines, fixed("# "+text)) }

func (f *settingsFile) section(comment string) {
	f.lines = append(f.lines, fixed(""))
	f.comment(comment)
}

// set adds a setting. The value is a string, a located, a []string, a bool or an integer.
func (f *settingsFile) set(key string, value any) {
	f.lines = append(f.lines, func(at locator) string {
		switch v := value.(type) {
		case string:
			return key + ": " + asText(v)
		case located:
			return key + ": " + asText(v(at))
		case []string:
			items := make([]string, len(v))
			for i := range v {
				items[i] = strconv.Quote(v[i])
			}
			return key + ": [" + strings.Join(items, ", ") + "]"
		}
		return fmt.Sprintf("%s: %v", key, value)
	})
}

// text returns the file for a server whose secrets are in dir.
func (f *settingsFile) text(dir string) string { return f.textAt(inDirectory(dir)) }

func (f *settingsFile) textAt(at locator) string {
	var b strings.Builder
	for _, line := range f.lines {
		b.WriteString(line(at) + "\n")
	}
	return b.String()
}

var plainText = regexp.MustCompile(`^[A-Za-z0-9/][\w./:@=\[\]-]*$`)

// asText returns YAML for a string. It has quotes unless the parser reads the bare word as that string: "no" and "1e3" need them.
func asText(text string) string {
	if plainText.MatchString(text) {
		if read, err := yaml.YAMLToJSON([]byte("k: " + text)); err == nil && string(read) == `{"k":"`+text+`"}` {
			return text
		}
	}
	return strconv.Quote(text) // YAML has all of Go's escapes
}
