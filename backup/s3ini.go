package backup

import (
	"errors"
	"regexp"
	"strings"
)

// This file parses the files of AWS's tools. A general INI parser would change secrets, because it gives a meaning to #, ;, \, ` and %.
// AWS's own tools differ in two points. As in the SDK for Go, a comment may follow a value after a space, and quotes around a value are dropped.

// errFormat says no more, because a line may hold a secret.
var errFormat = errors.New("it does not have the format of AWS's tools, in UTF-8")

var (
	sectionLine = regexp.MustCompile(`^\[\s*(?:profile\s+)?([^\]]*?)\s*\]`)
	quoted      = regexp.MustCompile(`"([^"]*)"|'([^']*)'`)
	word        = regexp.MustCompile(`(` + quoted.String() + `|\S)+`)
)

// settings has the values of a profile, by their names in lower case. A nested value has the name PARENT.NAME.
type settings map[string]string

// parseProfiles returns the profiles of a file by their names. Another section has its kind in its name, as in "services own".
func parseProfiles(text string) (map[string]settings, error) {
	if strings.Contains(text, "\x00") { // UTF-16
		return nil, errFormat
	}
	all, current := map[string]settings{}, settings{}
	// A setting without a value, such as "s3 =", owns the lines below it that are indented further.
	const noParent = -1
	parent, parentIndent := "", noParent
	for raw := range strings.FieldsFuncSeq(strings.TrimPrefix(text, "\ufeff"), func(r rune) bool { return r == '\n' || r == '\r' }) {
		line := strings.TrimSpace(raw)
		indent := strings.Index(raw, line)
		if line == "" || beginsComment(line[0]) {
			continue
		}
		if parentIndent != noParent && indent > parentIndent {
			name, value, _ := strings.Cut(line, "=")
			current[parent+"."+strings.ToLower(strings.TrimSpace(name))] = unquote(withoutComment(strings.TrimSpace(value)))
			continue
		}
		parentIndent = noParent
		if section := sectionLine.FindStringSubmatch(line); section != nil {
			name := unquote(section[1])
			if all[name] == nil {
				all[name] = settings{}
			}
			current = all[name]
			continue
		}
		end := strings.IndexAny(line, "=:")
		if end < 0 {
			return nil, errFormat
		}
		name := strings.ToLower(strings.TrimSpace(line[:end]))
		value := withoutComment(strings.TrimSpace(line[end+1:]))
		switch {
		case value == "":
			parent, parentIndent = name, indent
		case name == "credential_process": // its quotes group words
			current[name] = value
		default:
			current[name] = unquote(value)
		}
	}
	return all, nil
}

func beginsComment(c byte) bool { return c == '#' || c == ';' }

// withoutComment cuts a value at a word that begins with # or ;. The first word may be a secret, unless it is just that sign.
func withoutComment(value string) string {
	for _, at := range word.FindAllStringIndex(value, -1) {
		if start, end := at[0], at[1]; beginsComment(value[start]) && (start > 0 || end == 1) {
			return strings.TrimSpace(value[:start])
		}
	}
	return value
}

func unquote(value string) string {
	if m := quoted.FindStringSubmatch(value); m != nil && m[0] == value {
		return m[1] + m[2]
	}
	return value
}
