package bugreport

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"runtime/debug"
	"runtime/pprof"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"

	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/bugreportpb"
)

// CPUTime is the length of the profile of the processor.
const CPUTime = 2 * time.Second

var (
	errHosted   = errors.New("the store is hosted, and the process belongs to the host")
	errEmbedded = errors.New("the server is embedded, and the process belongs to another program")
	errNoHeap   = errors.New("the server samples its heap only with --enable-pprof; metrics.txt has the totals")
)

// profiling is a semaphore. A process can take only one profile of the processor at a time.
var profiling = make(chan struct{}, 1)

// Service implements keelson.v1.BugReport.
type Service struct {
	bugreportpb.UnsafeBugReportServer
	// Flags returns the effective value of each flag.
	Flags   func() map[string]any
	Metrics prometheus.Gatherer
	// Hosted is set for a store of a host. OwnsProcess is set if the process is nothing but this server.
	Hosted, OwnsProcess bool
}

// Files implements bugreportpb.BugReportServer.
func (s *Service) Files(_ *bugreportpb.BugReportRequest, stream bugreportpb.BugReport_FilesServer) error {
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
		{"version.txt", noSettings, func(w io.Writer) error { _, err := io.WriteString(w, Version()); return err }},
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
			file.Missing = strings.ToValidUTF8(Mask(err.Error()), "\ufffd")
		}
		if err := stream.Send(file); err != nil {
			return err
		}
	}
	return nil
}

// Version describes this program. It leaves out the linker's flags, with which a program may have been given a secret.
func Version() string {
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
	wait.Sleep(ctx, CPUTime)
	return ctx.Err()
}

func (s *Service) writeMetrics(w io.Writer) error {
	families, incomplete := s.Metrics.Gather()
	for _, family := range families {
		if _, err := expfmt.MetricFamilyToText(w, family); err != nil {
			return err
		}
	}
	return incomplete
}
