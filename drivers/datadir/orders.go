package datadir

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// "keelson member recover" and "keelson member accept" talk to the running server through files in <data directory>/member. So only
// somebody who may write that directory can give an order, and the order needs no leader, no password and no shell.
//
// An order must not outlive the wish. The command removes its order when it gives up, and a server discards the order that it finds at
// its start. The server and the command both remove the file, and the one that succeeds owns the order.
//
// A late answer to an earlier order must not pass for the answer to this one. So the server removes the old answer before it takes an
// order, and the command reads no answer while its order waits.
//
// A preview has files of its own, whose names begin with previewPrefix. So a server that knows no previews never takes one for an order.
const (
	previewPrefix = "preview-v1."
	orderName     = "recover"
	acceptName    = "accept"
	acceptLoss    = "accept-loss 1\n"
	answerName    = "recover.answer"
	accepted      = "accepted"
	orderPoll     = 50 * time.Millisecond
)

// ErrNoServer means that no running member took an order.
var ErrNoServer = errors.New("no member that uses --peers, or was set up by keelson init or join, runs on this data directory")

func orderPath(dataDir, name string) string { return filepath.Join(dataDir, Member, name) }

// Order is what the operator tells a server.
type Order int

const (
	NoOrder Order = iota
	// Recover makes the server the only member of its cluster.
	Recover
	// RecoverWithLoss is Recover, even if newer data are known.
	RecoverWithLoss
	// Accept makes a superseded server give up its data, and join.
	Accept
)

// previewBit marks an order that the server must only judge.
const previewBit Order = 1 << 8

// Previewed returns the order that o asks about, and reports whether o is a preview. The server must answer that with AnswerPreview.
func (o Order) Previewed() (Order, bool) { return o &^ previewBit, o&previewBit != 0 }

// prefix returns how the names of the order's files begin.
func (o Order) prefix() string {
	if _, preview := o.Previewed(); preview {
		return previewPrefix
	}
	return ""
}

// file returns the name and the text of an order. An older server takes every file "recover" for Recover, so Accept has another name.
func (o Order) file() (name, text string) {
	switch o &^ previewBit {
	case Accept:
		return o.prefix() + acceptName, ""
	case RecoverWithLoss:
		return o.prefix() + orderName, acceptLoss
	}
	return o.prefix() + orderName, ""
}

// Give passes the order to the server that runs on dataDir. It returns nil if the server has accepted, and else the server's reason.
// It returns ErrNoServer if nobody has taken the order when ctx ends.
func (o Order) Give(ctx context.Context, dataDir string) error {
	answer, err := o.exchange(ctx, dataDir)
	if err == nil && answer != accepted {
		return errors.New(answer)
	}
	return err
}

// Preview is like Give, but the server changes nothing. If it would accept, Preview returns its description of the data at stake.
func (o Order) Preview(ctx context.Context, dataDir string) (string, error) {
	answer, err := (o | previewBit).exchange(ctx, dataDir)
	if errors.Is(err, errUnanswered) {
		return "", errors.New("the server has not responded in time. Nothing was changed")
	}
	if err != nil {
		return "", err
	}
	if state, ok := strings.CutPrefix(answer, accepted+"\n"); ok {
		return state, nil
	}
	return "", errors.New(answer)
}

var errUnanswered = errors.New("the server took the order, but has not responded. It may still obey: see its log")

// exchange writes the order, and returns the server's answer.
func (o Order) exchange(ctx context.Context, dataDir string) (string, error) {
	name, text := o.file()
	order := orderPath(dataDir, name)
	// A server that obeys Accept may set its directory aside, with the answer, before the command looks again.
	answers := []string{orderPath(dataDir, o.prefix()+answerName), filepath.Join(dataDir, Member+AsideSuffix, o.prefix()+answerName)}
	if ctx.Err() != nil {
		return "", ErrNoServer
	}
	for _, answer := range answers {
		if err := os.Remove(answer); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return "", err
		}
	}
	switch err := writeWhole(order, text); {
	case errors.Is(err, fs.ErrNotExist):
		return "", ErrNoServer
	case err != nil:
		return "", err
	}
	for waiting := true; waiting; {
		if waiting = wait.Sleep(ctx, orderPoll); !waiting {
			if err := os.Remove(order); err == nil {
				return "", ErrNoServer
			} else if !errors.Is(err, fs.ErrNotExist) {
				return "", fmt.Errorf("the order still stands: %w", err)
			}
		}
		if _, err := os.Lstat(order); err == nil {
			continue
		}
		for _, answer := range answers {
			if text, err := os.ReadFile(answer); err == nil && strings.HasSuffix(string(text), "\n") {
				_ = os.Remove(answer) // the next order removes it too
				return strings.TrimSpace(string(text)), nil
			}
		}
	}
	return "", errUnanswered
}

// writeWhole makes a file appear with all of its text.
func writeWhole(path, text string) error {
	draft := fmt.Sprintf("%s.%d", path, os.Getpid())
	err := owner.WriteFile(draft, []byte(text), 0o644) // the server may be another user. The directory keeps others out
	if err == nil {
		err = disk.RenameFile(draft, path)
	}
	if err != nil {
		_ = os.Remove(draft)
	}
	return err
}

// TakeOrder returns an order that waits in dataDir, or NoOrder, and removes it. The caller must answer before it takes the next one.
func TakeOrder(dataDir string) Order {
	for _, o := range []Order{Recover, Accept, Recover | previewBit, Accept | previewBit} {
		name, _ := o.file()
		order := orderPath(dataDir, name)
		info, err := os.Lstat(order)
		if err != nil {
			continue
		}
		if o&^previewBit == Recover && info.Size() == int64(len(acceptLoss)) {
			if text, _ := os.ReadFile(order); string(text) == acceptLoss {
				o = RecoverWithLoss | o&previewBit
			}
		}
		_ = os.Remove(orderPath(dataDir, o.prefix()+answerName)) // usually there is none
		if os.Remove(order) == nil {
			return o
		}
	}
	return NoOrder
}

// VoidOrders removes the orders from before a start.
func VoidOrders(dataDir string) {
	for TakeOrder(dataDir) != NoOrder {
	}
}

// AnswerOrder tells the command that its order is accepted, or why it is refused.
func AnswerOrder(dataDir string, refusal error) error {
	text := accepted
	if refusal != nil {
		text = refusal.Error()
	}
	return owner.WriteFile(orderPath(dataDir, answerName), []byte(text+"\n"), 0o600)
}

// AnswerPreview tells the command why its order would be refused, or else the state of the data at stake.
func AnswerPreview(dataDir, state string, refusal error) error {
	text := accepted + "\n" + state
	if refusal != nil {
		text = refusal.Error()
	}
	return writeWhole(orderPath(dataDir, previewPrefix+answerName), text+"\n")
}

// Obey answers the order that waits, if there is one. judge returns the refusal, or for a preview the state of the data at stake.
// Obey returns an order that it has accepted. It has then left the note that the next start acts on: Removed or Recovering.
//
// An order that cannot be answered is not carried out, because the operator might give it to another server next.
func (d Dirs) Obey(logger *slog.Logger, judge func(order Order, preview bool) (stake string, refusal error)) Order {
	order, preview := TakeOrder(d.DataDir).Previewed()
	if order == NoOrder {
		return NoOrder
	}
	stake, refusal := judge(order, preview)
	if preview {
		if err := AnswerPreview(d.DataDir, stake, refusal); err != nil {
			logger.Error("the preview cannot be answered", "error", err)
		}
		return NoOrder
	}
	note, text := Recovering.In(d.DataDir), "This member has accepted keelson member recover. Its next start with --peers goes on with that.\n"
	if order == Accept {
		note, text = Removed.In(d.DataDir), removedText
	}
	if refusal == nil {
		if err := WriteFile(note, []byte(text)); err != nil {
			refusal = errors.Join(fmt.Errorf("note the order: %w", err), Remove(note))
		}
	}
	switch err := AnswerOrder(d.DataDir, refusal); {
	case err != nil && refusal == nil:
		logger.Error("the order cannot be answered, and is not carried out", "error", errors.Join(err, Remove(note)))
	case refusal != nil:
		logger.Warn("the order is refused", "reason", errors.Join(refusal, err).Error())
	default:
		return order
	}
	return NoOrder
}
