package config

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	"sigs.k8s.io/yaml"
)

// This file finds the line of a mistake in a configuration file. The decoded document has no positions, and the YAML parser reports
// the line at which it gave up, which may be far behind the mistake.

// FileError is a mistake in a configuration file.
type FileError struct {
	Path string
	// Line begins at 1. It is 0 if no single line has the mistake.
	Line int
	Err  error
}

var parsersPlace = regexp.MustCompile(`^yaml: (line \d+: )?`)

func (e *FileError) Error() string {
	if e.Line == 0 {
		return e.Path + ": " + e.Err.Error()
	}
	return fmt.Sprintf("%s: line %d: %s", e.Path, e.Line, parsersPlace.ReplaceAllString(e.Err.Error(), ""))
}

func (e *FileError) Unwrap() error { return e.Err }

// entry is a line that has a key. The key of a section's entry is a path, such as client-transport-security.cert-file.
type entry struct {
	line       int
	key, value string
}

var entryPattern = regexp.MustCompile(`^([ \t]*)["']?([\w.-]+)["']?[ \t]*:[ \t]*(.*)`)

func entriesOf(data []byte) (all []entry) {
	type section struct {
		indent int
		prefix string
	}
	open := []section{{indent: -1}}
	for i, line := range strings.Split(strings.TrimPrefix(string(data), "\ufeff"), "\n") {
		m := entryPattern.FindStringSubmatch(line)
		if m == nil {
			continue
		}
		for open[len(open)-1].indent >= len(m[1]) {
			open = open[:len(open)-1]
		}
		key := open[len(open)-1].prefix + strings.ToLower(m[2])
		open = append(open, section{len(m[1]), key + "."})
		value, _, _ := strings.Cut(m[3], " #")
		all = append(all, entry{i + 1, key, strings.Trim(value, "\"', \r")})
	}
	return all
}

// lineOfKey returns the last line with a key, because that one counts. It returns 0 if there is none.
func lineOfKey(all []entry, key string) int {
	for _, e := range slices.Backward(all) {
		if e.key == strings.ToLower(key) {
			return e.line
		}
	}
	return 0
}

// lineNamedIn returns the line of the first key that a message names, or else of the first value.
func lineNamedIn(all []entry, message string) int {
	words := strings.FieldsFunc(message, func(r rune) bool { return strings.ContainsRune(" \n\"'[](),;=", r) })
	for i, word := range words {
		words[i] = strings.TrimRight(word, ":.")
		key := strings.TrimPrefix(words[i], "--")
		inPeers, ofPeers := strings.CutPrefix(key, "peer-")
		line := cmp.Or(lineOfKey(all, key), lineOfKey(all, clientSection+"."+key))
		if line == 0 && ofPeers {
			line = lineOfKey(all, peerSection+"."+inPeers)
		}
		if asKey := i == 0 || key != word || strings.Contains(key, "-"); line > 0 && asKey { // "name" is also a plain word
			return line
		}
	}
	for _, word := range words {
		if i := slices.IndexFunc(all, func(e entry) bool { return word != "" && e.value == word }); i >= 0 {
			return all[i].line
		}
	}
	return 0
}

// maxSearchedLines limits firstBadLine, whose time is quadratic.
const maxSearchedLines = 500

// firstBadLine returns the line after the longest beginning of the file that is a mapping. It returns 0 if that is the whole file.
func firstBadLine(data []byte) int {
	lines := bytes.SplitAfter(data, []byte("\n"))
	for n := len(lines); n >= 0; n-- {
		plain, err := yaml.YAMLToJSON(bytes.Join(lines[:n], nil))
		switch {
		case err == nil && json.Unmarshal(plain, new(document)) == nil:
			return (n + 1) % (len(lines) + 1)
		case len(lines) > maxSearchedLines, bytes.HasPrefix(bytes.TrimSpace(data), []byte("{")): // no beginning of JSON is whole
			return 0
		}
	}
	return 0
}

// mistakeIn adds the place to an error about the content of a file.
func mistakeIn(path string, data []byte, err error) *FileError {
	line := firstBadLine(data)
	if line == 0 && !parsersPlace.MatchString(err.Error()) {
		line = lineNamedIn(entriesOf(data), err.Error())
	}
	return &FileError{Path: path, Line: line, Err: err}
}

// rereadFile returns nothing for a pipe, which can be read only once.
func (o *Options) rereadFile() []byte {
	if info, err := os.Stat(o.ConfigFile); err != nil || !info.Mode().IsRegular() {
		return nil
	}
	data, _ := os.ReadFile(o.ConfigFile) // without the data, an error only lacks its line
	return data
}

// placed adds the file and the line to an error about invalid settings, if the configuration file has that line.
func (o *Options) placed(err error) error {
	if err == nil {
		return nil
	}
	if mistake := mistakeIn(o.ConfigFile, o.rereadFile(), err); mistake.Line > 0 {
		return mistake
	}
	return err
}

// LineOf returns the line of the configuration file that has a key, or 0.
func (o *Options) LineOf(key string) int { return lineOfKey(entriesOf(o.rereadFile()), key) }

// withLines adds its line to each warning about a key.
func withLines(warnings []Warning, data []byte) []Warning {
	all, lined := entriesOf(data), slices.Clone(warnings)
	for i, w := range lined {
		if line := lineOfKey(all, w.Flag); line > 0 {
			lined[i].Text += fmt.Sprint(": line ", line)
		}
	}
	return lined
}
