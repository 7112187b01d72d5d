package survey

import (
	"archive/tar"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"path"
	"regexp"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/protocol/bugreportpb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/server/serverinfo"
)

// This file asks all servers of a store for their parts of a bug report, and writes them as one tar file with gzip. It neither prints nor
// parses flags.
//
//	keelson-report/report.json     the version of this layout, the time, and what is missing
//	keelson-report/status.json     as "keelson status -w json"
//	keelson-report/version.txt     of the program that has asked
//	keelson-report/NAME-ID/        for each server: overview.json, endpoint.json, and the files that it sends
//
// Every text passes serverinfo.MaskSecrets. What could not be had is listed, and never fails the report.

const (
	formatVersion = 1
	// filesTime is added to the timeout of a cheap answer. A server may wait for the profile of another report.
	filesTime = 10 * serverinfo.ProfileTime
)

// ErrNotRoot is returned for a user without the role root.
var ErrNotRoot = errors.New("only a user with the role root may write a report")

var errEtcd = errors.New("it is etcd, or a release of Keelson before 0.6: save its pages /metrics and /debug/vars instead")

// BundleGap is something that a report lacks.
type BundleGap struct {
	Server string `json:"server"`
	What   string `json:"what"`
	Why    string `json:"why"`
}

type file struct {
	name    string
	content []byte
}

// part is what one server, or the client, adds to a report.
type part struct {
	server, dir string
	files       []file
	gaps        []BundleGap
}

// unsafeInName matches what a server could use to name a file outside of its directory.
var unsafeInName = regexp.MustCompile(`^\.|[^\w.-]`)

func (p *part) add(name string, content []byte) {
	if path.Ext(name) != ".pprof" {
		content = []byte(serverinfo.MaskSecrets(string(content)))
	}
	name = path.Join("keelson-report", unsafeInName.ReplaceAllString(p.dir, "_"), unsafeInName.ReplaceAllString(name, "_"))
	p.files = append(p.files, file{name, content})
}

func (p *part) addJSON(name string, v any) {
	content, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		p.lacks(name, err.Error())
		return
	}
	p.add(name, append(content, '\n'))
}

func (p *part) lacks(what, why string) {
	why = serverinfo.MaskSecrets(reason.PlainText(why))
	if last := len(p.gaps) - 1; last >= 0 && p.gaps[last].Why == why {
		p.gaps[last].What += ", " + what
		return
	}
	p.gaps = append(p.gaps, BundleGap{p.server, what, why})
}

// WriteBundle writes a report, and returns what it lacks. storeStatus becomes status.json.
func WriteBundle(ctx context.Context, w io.Writer, o top.Options, storeStatus any) ([]BundleGap, error) {
	all := &part{server: "all servers", gaps: []BundleGap{}}
	overviews, servers, err := o.WithEtcd().Overviews(ctx)
	if err != nil {
		all.lacks("everything", err.Error())
	} else if overviews[0].Responder.GetRestricted() {
		return nil, ErrNotRoot
	}
	parts := make([]part, len(servers))
	var wg sync.WaitGroup
	for i, server := range servers {
		p := &parts[i]
		p.server, p.dir = string(server.Name), fmt.Sprintf("%.64s-%x", string(server.Name), server.ID)
		own := slices.IndexFunc(overviews, func(o *usagepb.OverviewResponse) bool { return o.Responder.GetMemberId() == server.ID })
		if own < 0 {
			p.lacks("everything", string(server.Error))
			continue
		}
		for _, c := range overviews[own].Conditions {
			c.Command, c.Plan = nil, nil // Mask cannot read base64, and the status has the plans
		}
		overviews[own].View = nil
		p.addJSON("overview.json", overviews[own])
		wg.Go(func() { p.ask(ctx, o, string(server.Endpoint)) })
	}
	wg.Wait()
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	for _, p := range parts {
		all.files = append(all.files, p.files...)
		all.gaps = append(all.gaps, p.gaps...)
	}
	all.add("version.txt", []byte(serverinfo.BuildVersion()))
	all.addJSON("status.json", storeStatus)
	all.addJSON("report.json", map[string]any{"format": formatVersion, "time": time.Now().UTC(), "missing": all.gaps})
	return all.gaps, pack(w, all.files)
}

func (p *part) ask(ctx context.Context, o top.Options, endpoint string) {
	what := "version, flags, metrics, profiles"
	conn, err := o.Dial(ctx, endpoint)
	if err != nil {
		p.lacks(what, err.Error())
		return
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, o.Timeout+filesTime)
	defer cancel()
	stream, err := bugreportpb.NewBugReportClient(conn).Files(ctx, &bugreportpb.BugReportRequest{})
	for err == nil {
		var f *bugreportpb.BugReportFile
		if f, err = stream.Recv(); err != nil {
			break
		}
		if len(f.Content) > 0 {
			p.add(f.Name, f.Content)
		}
		if f.Missing != "" {
			p.lacks(f.Name, f.Missing)
		}
		what = "the files after " + f.Name
	}
	if status.Code(err) == codes.Unimplemented {
		err = errEtcd
	}
	if !errors.Is(err, io.EOF) {
		p.lacks(what, err.Error())
	}
	if s, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{}); err != nil {
		p.lacks("endpoint.json", err.Error())
	} else {
		p.addJSON("endpoint.json", s)
	}
}

func pack(w io.Writer, files []file) error {
	zipped := gzip.NewWriter(w)
	archive := tar.NewWriter(zipped)
	now := time.Now().Truncate(time.Second)
	for _, f := range files {
		if err := archive.WriteHeader(&tar.Header{Name: f.name, Mode: 0o600, Size: int64(len(f.content)), ModTime: now}); err != nil {
			return err
		}
		if _, err := archive.Write(f.content); err != nil {
			return err
		}
	}
	return errors.Join(archive.Close(), zipped.Close())
}
