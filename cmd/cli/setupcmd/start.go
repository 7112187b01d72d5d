package setupcmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/config"
)

const (
	pollInterval = 250 * time.Millisecond
	// The wait ends if a server that does not vote tells nothing new for startTime, or if one that votes is not well for settleTime.
	startTime, settleTime = 5 * time.Minute, time.Minute
	// quietTime passes before the reasons for a wait are printed. Most starts are over by then.
	quietTime = 10 * time.Second
	logLines  = 20
)

// result is the JSON of both commands.
type result struct {
	Changed    bool   `json:"changed"`
	Name       string `json:"name"`
	ClientURL  string `json:"client_url"`
	PeerURL    string `json:"peer_url,omitempty"`
	ConfigFile string `json:"config_file"`
	// Settings is the text of that file.
	Settings string `json:"settings"`
	// StartCommand is set with --dir.
	StartCommand string `json:"start_command,omitempty"`
	// Keep lists the files that belong on another machine too.
	Keep []string `json:"keep,omitempty"`
	// Votes, Replaces and Machines are set by join, unless an earlier run has joined.
	Votes    *bool `json:"votes,omitempty"`
	Replaces *bool `json:"replaces,omitempty"`
	Machines int   `json:"machines,omitempty"`
	// Status is the output of "keelson status".
	Status json.RawMessage `json:"status,omitempty"`
}

func (s *setup) result() result {
	r := result{
		Changed: !s.dryRun && !s.earlier.finished, Name: s.self.Name, ClientURL: s.self.ClientURL, PeerURL: s.self.PeerURL,
		ConfigFile: s.place.ConfigFile, Settings: s.file.text(s.place.SettingsDir),
	}
	if s.keepsSettings { // an edited file may have a secret
		r.Settings = ""
	}
	if !s.place.UnderSystemd {
		r.StartCommand = s.place.StartCommand()
	}
	return r
}

// preview ends a dry run.
func (s *setup) preview(r result, outlook string) error {
	lead := "The checks have passed. This would be written to "
	if s.keepsSettings {
		return s.p.Result(r, "The checks have passed. The settings in "+s.place.ConfigFile+" would stay as they are.\n"+outlook+"Nothing was changed.")
	}
	if s.earlier.finished {
		lead = "This machine is set up already, with these settings in "
	}
	return s.p.Result(r, lead+s.place.ConfigFile+":\n\n"+r.Settings+"\n"+outlook+"Nothing was changed.")
}

// ending is what a run says after its changes.
type ending struct {
	result
	// before and after surround the status. Each has whole lines.
	before, after string
	// voters is how many members must vote in the end. It is 0 for a spare, which will not serve yet.
	voters int
	// oldStore is set if the store was there before this run, and the flags name no source of data.
	oldStore bool
	// joined is set by join. Its work is done when the server has its role, even if the cluster is not well.
	joined bool
	// incomplete is set if other machines do not respond, so it is of no use to wait until the status is well.
	incomplete bool
}

// finish starts the service, waits for it, and prints the result.
func (s *setup) finish(ctx context.Context, e ending) error {
	if !s.place.UnderSystemd {
		if e.oldStore {
			s.p.Note(keptUncounted)
		}
		return s.p.Result(e.result, e.before+"\nStart the server:\n  "+e.StartCommand+"\n"+e.after)
	}
	if err := s.pointService(); err != nil { // keelson.env may have been lost since an earlier run
		return err
	}
	began := time.Now()
	err := s.start(ctx)
	if err == nil {
		err = s.await(ctx, began, e)
	}
	if err != nil {
		return fmt.Errorf("%w\nThe settings and certificates are complete. The same command starts the server again, and waits for it", err)
	}
	if e.voters == 0 {
		return s.p.Result(e.result, e.before+e.after)
	}
	text, err := s.status(ctx, s.p.Flags.Format)
	switch {
	case text == "":
		return err
	case err != nil && e.joined:
		e.after += "\nThis machine has joined, but the cluster is not healthy yet. To see it again, run: keelson status --local\n"
		err = nil
	case err != nil:
		e.after += "\nThe server is set up, but it is not healthy yet. To see it again, run: keelson status --local\n"
	}
	e.Status = json.RawMessage(text)
	if printed := s.p.Result(e.result, e.before+"\n"+text+e.after); printed != nil {
		return printed
	}
	if e.oldStore {
		s.noteKeptKeys(ctx)
	}
	return err
}

const (
	keptAdvice    = " A new Kubernetes cluster would find the old one's objects there. To begin empty, see docs/set-up/systemd.md#begin-again-with-an-empty-store"
	keptUncounted = "The store is not new, and this command keeps any keys that it has." + keptAdvice
)

// noteKeptKeys says that the running server has keys from before this run, if it has any.
func (s *setup) noteKeptKeys(ctx context.Context) {
	var status statusJSON
	text, _ := s.status(ctx, command.FormatJSON) // a store that is not well has keys too
	switch err := json.Unmarshal([]byte(text), &status); {
	case err != nil, status.Keys == nil:
		s.p.Note(keptUncounted)
	case *status.Keys > 0:
		s.p.Note("The store is not new: it already has " + human.Count(*status.Keys, "key") + ", which this command keeps." + keptAdvice)
	}
}

// start first ends a loop of failing starts, such as those without keelson.yaml. Its state would pass for a failure of this start.
func (s *setup) start(ctx context.Context) error {
	state, err := s.place.State(ctx)
	if err == nil && !state.Stopped() && (state.Failed() || !s.earlier.finished) {
		err = s.place.Stop(ctx)
	}
	if err != nil {
		return err
	}
	return s.place.Start(ctx)
}

// status runs "keelson status". It returns a text and command.ErrReported for a store that is not well.
func (s *setup) status(ctx context.Context, format string) (string, error) {
	var out strings.Builder
	in := func(name string) string { return filepath.Join(s.place.PKIDir, name) }
	err := s.run(ctx, s.tools.Status, &out, "--endpoints="+s.certifiedAddress().clientURL(),
		"--cacert="+in(config.PKICAFile), "--cert="+in(config.PKIAdminFile), "--key="+in(config.PKIKeyFile), "--write-out="+format)
	return out.String(), err
}

// statusJSON has the parts of the status that a setup reads.
type statusJSON struct {
	Keys    *int64
	Well    bool
	Members []struct{ Name, Role, Error string }
}

// voters returns the names of the voting members that have responded.
func (j *statusJSON) voters() (names []string) {
	for _, m := range j.Members {
		if m.Error == "" && (m.Role == "leader" || m.Role == "voter") {
			names = append(names, m.Name)
		}
	}
	return names
}

// await returns when the status is well, or when waiting longer is of no use. A spare only has to start.
func (s *setup) await(ctx context.Context, began time.Time, e ending) error {
	spare := e.voters == 0
	defer s.p.Progress().Clear()
	s.p.Progress().Set("waiting for the server")
	var told []string
	var voting bool
	for deadline := began.Add(startTime); ; {
		state, err := s.place.State(ctx)
		switch {
		case ctx.Err() != nil:
			return errors.New("interrupted while waiting for the server, which keeps running")
		case err != nil:
			return err
		case state.Failed(), state.Stopped() && time.Since(began) > quietTime: // until then the start may wait for other units
			return errors.New("keelson.service has stopped. " + s.lastLog(ctx, began))
		case spare && state.Active == "active" && time.Since(began) > time.Second: // a server that fails usually does so at once
			return nil
		}
		var status statusJSON
		if !spare && state.Active == "active" {
			text, _ := s.status(ctx, command.FormatJSON) // finish reports an error that lasts
			_ = json.Unmarshal([]byte(text), &status)
		}
		switch votes := slices.Contains(status.voters(), s.self.Name); {
		case votes && (status.Well || e.incomplete) && len(status.voters()) >= e.voters:
			return nil
		case votes && !voting:
			voting, deadline = true, time.Now().Add(settleTime)
		case !voting && state.Status != "" && !slices.Contains(told, state.Status) && time.Since(began) > quietTime:
			told, deadline = append(told, state.Status), time.Now().Add(startTime)
			s.p.Note("Waiting: " + strings.TrimPrefix(state.Status, "waiting: "))
		case time.Now().Before(deadline):
		case voting:
			return nil
		default:
			return fmt.Errorf("the server has neither begun to serve nor become a voting member within %v. It keeps trying: see keelson status --local. %s", startTime, s.lastLog(ctx, began))
		}
		wait.Sleep(ctx, pollInterval)
	}
}

// lastLog returns a sentence with the end of the service's log.
func (s *setup) lastLog(ctx context.Context, since time.Time) string {
	out, err := exec.CommandContext(ctx, "journalctl", "--unit=keelson.service", "--since=@"+strconv.FormatInt(since.Unix(), 10),
		"--lines="+strconv.Itoa(logLines), "--output=cat", "--no-pager", "--quiet").Output()
	if text := strings.TrimSpace(string(out)); err == nil && text != "" {
		return "Its log ends with:\n  " + strings.ReplaceAll(human.Escape(text), "\n", "\n  ")
	}
	return "Its log could not be read. See: journalctl -u keelson"
}
