package deploy

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestSBOM(t *testing.T) {
	clone := fakeClone(t)
	shell(t, clone, "./release amd64")
	var bom struct {
		BOMFormat, SpecVersion string
		Metadata               struct{ Timestamp string }
		Components             []struct{ Name, Version, PURL string }
		Dependencies           []struct {
			Ref       string
			DependsOn []string
		}
	}
	assert.OK(t, json.Unmarshal([]byte(shell(t, clone, "cat .build/release/*-amd64.cdx.json")), &bom))
	assert.Equal(t, bom.BOMFormat+" "+bom.SpecVersion+" "+bom.Metadata.Timestamp, "CycloneDX 1.6 2020-02-02T02:02:02Z")
	var components []string
	for _, c := range bom.Components {
		components = append(components, c.Name+" "+c.Version)
	}
	for _, want := range []string{"keelson " + fakeVersion, "etcdctl v3.7.4", "sqlite 3.51.1", "stdlib v1.27.4", "example.com/new v2.0.0"} {
		if !slices.Contains(components, want) {
			t.Errorf("%s is missing in %q", want, components)
		}
	}
	assert.Equal(t, len(slices.Compact(components)), len(bom.Components))
	parts := map[string]string{}
	for _, d := range bom.Dependencies {
		parts[d.Ref] = strings.Join(d.DependsOn, " ")
	}
	const shared = "pkg:golang/example.com/shared@v1.0.0%2Bincompatible pkg:golang/example.com/new@v2.0.0 "
	assert.Equal(t, parts["release"], "keelson keelson-kube etcdctl etcdutl")
	assert.Equal(t, parts["keelson"], shared+"pkg:golang/example.com/keelson@v3.7.4 pkg:golang/stdlib@v1.27.4 pkg:generic/sqlite@3.51.1")
	assert.Equal(t, parts["etcdutl"], shared+"pkg:golang/example.com/etcdutl@v3.7.4 pkg:golang/stdlib@v1.27.4")
}

// The commands that verify are those of docs/set-up/install.md.
func TestSignature(t *testing.T) {
	clone, keys := fakeClone(t), t.TempDir()
	out := filepath.Join(clone, ".build/release")
	shell(t, keys, "for key in ours other; do ssh-keygen -q -t ed25519 -N '' -f $key; done")
	verify := func(key string) string {
		return `echo "keelson $(cat ` + keys + "/" + key + `.pub)" >signers && ssh-keygen -Y verify -f signers -I keelson -n file -s SHA256SUMS.sig <SHA256SUMS`
	}
	shell(t, keys, "cp ours.pub lone.pub")
	for _, useless := range []string{"README.md", keys + "/lone.pub"} {
		contains(t, shell(t, clone, "! SSH_AUTH_SOCK= SIGNING_KEY="+useless+" ./release amd64 && test ! -e .build"), "must be the file of an SSH key")
	}
	shell(t, clone, "SIGNING_KEY="+keys+"/ours ./release amd64")
	contains(t, shell(t, out, verify("ours")), "Good")
	shell(t, out, "! ("+verify("other")+")")
	shell(t, out, "echo >>SHA256SUMS && ! ("+verify("ours")+")")
	shell(t, clone, "./release amd64 && test ! -e .build/release/SHA256SUMS.sig")
}

func TestOldGoIsRefused(t *testing.T) {
	clone := fakeClone(t)
	for _, version := range []string{"go1.26.12", "go1.27.0", "go1.27.3", "go1.28rc1", "devel go1.28-abcdef"} {
		contains(t, shell(t, clone, "! FAKE_VERSION='"+version+"' ./release amd64 && test ! -e .build"), "lack fixes", "This is "+version)
	}
	for _, version := range []string{"go1.27.10 X:nodwarf5", "go1.28.3"} {
		shell(t, clone, "FAKE_VERSION='"+version+"' ./release amd64")
	}
	contains(t, shell(t, clone, "! FAKE_VERSION=go1.27.3 ./release --package && test ! -e .build/package"), "lack fixes")
}

func TestOnlyThePackage(t *testing.T) {
	clone := fakeClone(t)
	deb, rpm := fakePackages("armv7")
	shell(t, clone, "./release --package")
	assert.Equal(t, shell(t, clone, "cd .build && LC_ALL=C find * -type f ! -path '*/man/*' | LC_ALL=C sort"),
		"package/"+rpm+"\npackage/"+deb+"\npackage/linux-armv7/keelson\npackage/linux-armv7/keelson-kube\n")
}

func TestVulncheckFailsAloud(t *testing.T) {
	fake := filepath.Join(t.TempDir(), "govulncheck")
	assert.OK(t, os.WriteFile(fake, []byte("#!/bin/sh\n[ \"$4\" != cmd/keelson-kube ] || exit $CODE\n"), 0o700))
	for code, want := range map[string]string{"0": "exit 0", "3": "exit 3", "1": "NOT CHECKED"} {
		out := shell(t, ".", "CODE="+code+" GOVULNCHECK="+fake+" ../../deploy/tools/vulncheck && echo exit 0 || echo exit $?")
		contains(t, out, want, "exit "+code)
	}
}
