package serverinfo

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"regexp"
	"runtime"
	"runtime/debug"
	"runtime/pprof"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"

	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/bugreportpb"
)

// This file implements the service keelson.v1.BugReport: the versions, flags, metrics and profiles of one server. It must not know the
// store, and costs nothing between calls. The server's interceptor admits only root.
//
// Invariants:
//
//   - It reads no value, no environment, no command line and no file. Its stack traces have no arguments.
//   - Secrets are removed from the flags before these leave the server.
//   - Only a server that owns its process gives profiles. A hosted store gives only the metrics that its clients can read anyway.
//   - A file that is left out is sent with the reason.
//
// Calls may be concurrent. They take turns for the profiles.

// ProfileTime is the length of the profile of the processor.
const ProfileTime = 2 * time.Second

var (
	errHosted   = errors.New("the store is hosted, and the process belongs to the host")
	errEmbedded = errors.New("the server is embedded, and the process belongs to another program")
	errNoHeap   = errors.New("the server samples its heap only with --enable-pprof; metrics.txt has the totals")
)

// profiling is a semaphore. A process can take only one profile of the processor at a time.
var profiling = make(chan struct{}, 1)

// BugReportService implements keelson.v1.BugReport.
type BugReportService struct {
	bugreportpb.UnsafeBugReportServer
	// Flags returns the effective value of each flag.
	Flags   func() map[string]any
	Metrics prometheus.Gatherer
	// Hosted is set for a store of a host. OwnsProcess is set if the process is nothing but this server.
	Hosted, OwnsProcess bool
}

// Files implements bugreportpb.BugReportServer.
func (s *BugReportService) Files(_ *bugreportpb.BugReportRequest, stream bugreportpb.BugReport_FilesServer) error {
	var noSettings, noProfiles error
	if s.Hosted {
		noSettings, noProfiles = errHosted, errHosted
	} else if !s.OwnsProcess {
		noProfiles = errEmbedded
	}
	ctx := stream.Context()
	for _, part := range []struct {
		name     string
		withheld error
		write    func(io.Writer) error
	}{
		{"version.txt", noSettings, func(w io.Writer) error { _, err := io.WriteString(w, BuildVersion()); return err }},
		{"flags.txt", noSettings, func(w io.Writer) error { _, err := io.WriteString(w, flagsText(s.Flags())); return err }},
		{"goroutines.txt", noProfiles, inTurn(ctx, writeGoroutines)},
		{"heap.pprof", noProfiles, inTurn(ctx, writeHeap)},
		{"cpu.pprof", noProfiles, inTurn(ctx, func(w io.Writer) error { return writeCPU(ctx, w) })},
		{"metrics.txt", nil, s.writeMetrics}, // last, because it asks the storage, which may hang
	} {
		var content bytes.Buffer
		err := part.withheld
		if err == nil {
			err = part.write(&content)
		}
		file := &bugreportpb.BugReportFile{Name: part.name, Content: content.Bytes()}
		if err != nil {
			file.Missing = strings.ToValidUTF8(MaskSecrets(err.Error()), "\ufffd")
		}
		if err := stream.Send(file); err != nil {
			return err
		}
	}
	return nil
}

// BuildVersion describes this program. It leaves out the linker's flags, with which a program may have been given a secret.
func BuildVersion() string {
	var b strings.Builder
	fmt.Fprintf(&b, "Keelson %s, %s %s/%s, %d CPUs\n", release.Version(), runtime.Version(), runtime.GOOS, runtime.GOARCH, runtime.NumCPU())
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return b.String()
	}
	for _, s := range info.Settings {
		if strings.HasPrefix(s.Key, "vcs.") || s.Key == "-tags" || s.Key == "CGO_ENABLED" {
			fmt.Fprintf(&b, "%s=%s\n", s.Key, s.Value)
		}
	}
	for _, m := range append([]*debug.Module{&info.Main}, info.Deps...) {
		if m.Replace != nil {
			m = m.Replace
		}
		fmt.Fprintln(&b, m.Path, m.Version)
	}
	return b.String()
}

func inTurn(ctx context.Context, write func(io.Writer) error) func(io.Writer) error {
	return func(w io.Writer) error {
		select {
		case profiling <- struct{}{}:
			defer func() { <-profiling }()
			return write(w)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func writeGoroutines(w io.Writer) error {
	const withoutArguments = 1 // level 2 prints words of memory
	return pprof.Lookup("goroutine").WriteTo(w, withoutArguments)
}

func writeHeap(w io.Writer) error {
	if runtime.MemProfileRate == 0 {
		return errNoHeap
	}
	return pprof.WriteHeapProfile(w)
}

func writeCPU(ctx context.Context, w io.Writer) error {
	if err := pprof.StartCPUProfile(w); err != nil {
		return err
	}
	defer pprof.StopCPUProfile()
	wait.Sleep(ctx, ProfileTime)
	return ctx.Err()
}

func (s *BugReportService) writeMetrics(w io.Writer) error {
	families, incomplete := s.Metrics.Gather()
	for _, family := range families {
		if _, err := expfmt.MetricFamilyToText(w, family); err != nil {
			return err
		}
	}
	return incomplete
}

const notShown = "(not shown)"

var (
	// secretFlag matches the flags that hold a secret, or the path of one: people give the one for the other.
	secretFlag = regexp.MustCompile(`token|password|secret|key|identity|credentials|user|^discovery$`)
	secretText = regexp.MustCompile(`(?i)private key|secret-key|password\s*=|\n`)

	// A flag has one address, whose password may contain any character. In a text, an address ends with its word.
	flagLogin = regexp.MustCompile(`^(\w+://)?.*@`)
	flagQuery = regexp.MustCompile(`[?#].*`)
	textLogin = regexp.MustCompile(`((?:--[\w-]+=)?(?:\w+://)?)([^\s"]*)@`)
	textQuery = regexp.MustCompile(`(:(?://|\d)[^\s"?#]*)[?#](?:[^\s"\\]|\\u)+`)
)

// MaskSecrets removes the logins and the queries from the addresses in a text. JSON stays valid.
func MaskSecrets(text string) string {
	text = textLogin.ReplaceAllStringFunc(text, func(match string) string {
		parts := textLogin.FindStringSubmatch(match)
		if before, login := parts[1], parts[2]; login != "" {
			return before + "…@"
		}
		return match
	})
	return textQuery.ReplaceAllString(text, "${1}?…")
}

func flagsText(flags map[string]any) string {
	var b strings.Builder
	for _, name := range slices.Sorted(maps.Keys(flags)) {
		value := flags[name]
		switch v := value.(type) {
		case string:
			value = shown(name, v)
		case []string:
			value = shown(name, strings.Join(v, ",")) // a comma in a password has split it
		}
		fmt.Fprintf(&b, "--%s=%v\n", name, value)
	}
	return b.String()
}

func shown(flag, value string) string {
	switch kind, _, _ := strings.Cut(value, ","); {
	case value == "":
		return ""
	case flag == "auth-token" && (kind == "simple" || kind == "jwt"):
		return kind
	case secretFlag.MatchString(flag), secretText.MatchString(value), strings.ContainsAny(flagLogin.FindString(value), "?#"):
		return notShown
	case flag == "backup-schedule": // such as @daily
		return value
	}
	return flagQuery.ReplaceAllString(flagLogin.ReplaceAllString(value, "${1}…@"), "?…")
}
