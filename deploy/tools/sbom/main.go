// Command sbom writes a release's software bill of materials in the format CycloneDX. deploy/tools/release runs it.
//
//	go version -m PROGRAM... | sbom VERSION TIME C-LIBRARY@VERSION...
//
// The C libraries are those that are linked into keelson. The same input always gives the same output.
package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"

	cdx "github.com/CycloneDX/cyclonedx-go"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "sbom:", err)
		os.Exit(1)
	}
}

// program matches what go version -m prints for one binary: its name, its Go version, and its indented build information.
var program = regexp.MustCompile(`(?m)^(\S+): go(\S+).*\n((?:\t.*\n)+)`)

func run(args []string) error {
	if len(args) < 2 {
		return errors.New("usage: go version -m PROGRAM... | sbom VERSION TIME C-LIBRARY@VERSION")
	}
	version, time, cLibraries := args[0], args[1], args[2:]
	input, err := io.ReadAll(os.Stdin)
	if err != nil {
		return err
	}
	b := bill{components: map[string]cdx.Component{}}
	var programs []cdx.Component
	for _, found := range program.FindAllStringSubmatch(string(input), -1) {
		name, goVersion := found[1], found[2]
		info, err := debug.ParseBuildInfo(strings.ReplaceAll("\n"+found[3], "\n\t", "\n")[1:])
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		parts := append(modules(info), library("golang", "stdlib", "v"+goVersion))
		if name == "keelson" {
			for _, c := range cLibraries {
				name, version, _ := strings.Cut(c, "@")
				parts = append(parts, library("generic", name, version))
			}
		}
		binary := cdx.Component{Type: cdx.ComponentTypeApplication, BOMRef: name, Name: name, Version: version}
		if !strings.HasPrefix(name, "keelson") {
			binary.Version = info.Main.Version
		}
		b.link(binary, parts)
		programs = append(programs, binary)
	}
	if len(programs) == 0 {
		return errors.New("the input has no program")
	}
	release := cdx.Component{Type: cdx.ComponentTypeApplication, BOMRef: "release", Name: "keelson", Version: version}
	b.link(release, programs)

	bom := cdx.NewBOM()
	bom.Metadata = &cdx.Metadata{Timestamp: time, Component: &release}
	bom.Components = new(slices.SortedFunc(maps.Values(b.components), func(a, b cdx.Component) int { return cmp.Compare(a.BOMRef, b.BOMRef) }))
	bom.Dependencies = &b.dependencies
	return cdx.NewBOMEncoder(os.Stdout, cdx.BOMFileFormatJSON).SetPretty(true).EncodeVersion(bom, cdx.SpecVersion1_6)
}

// bill collects the components. Programs share many of them.
type bill struct {
	components   map[string]cdx.Component
	dependencies []cdx.Dependency
}

// link notes the parts of a component.
func (b *bill) link(whole cdx.Component, parts []cdx.Component) {
	var refs []string
	for _, part := range parts {
		b.components[part.BOMRef] = part
		refs = append(refs, part.BOMRef)
	}
	b.dependencies = append(b.dependencies, cdx.Dependency{Ref: whole.BOMRef, Dependencies: &refs})
}

// modules returns the published modules in a binary. Only they have a checksum: the others are directories of this repository.
func modules(info *debug.BuildInfo) (all []cdx.Component) {
	for _, m := range append(info.Deps, &info.Main) {
		if m = cmp.Or(m.Replace, m); m.Sum != "" {
			all = append(all, library("golang", m.Path, m.Version))
		}
	}
	return all
}

// library returns a component with its package URL, by which scanners look up advisories. The version may be empty.
func library(ecosystem, name, version string) cdx.Component {
	url := strings.TrimSuffix("pkg:"+ecosystem+"/"+name+"@"+strings.ReplaceAll(version, "+", "%2B"), "@")
	return cdx.Component{Type: cdx.ComponentTypeLibrary, BOMRef: url, PackageURL: url, Name: name, Version: version}
}
