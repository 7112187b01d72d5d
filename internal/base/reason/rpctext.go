package reason

import (
	"context"
	"log/slog"
	"regexp"
	"strconv"
	"strings"
)

// This file removes gRPC's wrapping, such as "rpc error: code = Unavailable desc = ", from the texts that people read.
//
// It works on text, because servers send such texts too, as when they cancel a watch.

var (
	statusPrefix    = regexp.MustCompile(`rpc error: code = \w+ desc = `)
	connectionError = regexp.MustCompile(`connection error: desc = ("(?:[^"\\]|\\.)*")`)
)

// PlainText returns a message without gRPC's wrapping.
func PlainText(message string) string {
	if !strings.Contains(message, " desc = ") {
		return message
	}
	return connectionError.ReplaceAllStringFunc(statusPrefix.ReplaceAllString(message, ""), func(match string) string {
		cause, err := strconv.Unquote(connectionError.FindStringSubmatch(match)[1])
		if err != nil {
			return match
		}
		return strings.TrimPrefix(strings.TrimPrefix(cause, "transport: "), "Error while dialing: ")
	})
}

// UnknownService reports whether an error quotes gRPC's answer to the call of a service that the server lacks.
func UnknownService(err error) bool { return strings.Contains(err.Error(), "unknown service ") }

// PlainLogger returns a logger that applies Plain to messages, strings and errors, and passes the lines on to h.
func PlainLogger(h slog.Handler) *slog.Logger { return slog.New(handler{h}) }

type handler struct{ slog.Handler }

func (h handler) Handle(ctx context.Context, r slog.Record) error {
	plain := slog.NewRecord(r.Time, r.Level, PlainText(r.Message), r.PC)
	for a := range r.Attrs {
		plain.AddAttrs(plainAttr(a))
	}
	return h.Handler.Handle(ctx, plain)
}

func (h handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return handler{h.Handler.WithAttrs(plainAttrs(attrs))}
}

func (h handler) WithGroup(name string) slog.Handler { return handler{h.Handler.WithGroup(name)} }

func plainAttrs(attrs []slog.Attr) []slog.Attr {
	plain := make([]slog.Attr, len(attrs))
	for i, a := range attrs {
		plain[i] = plainAttr(a)
	}
	return plain
}

// plainAttr replaces an error only if its text changes, because a host's handler may examine errors.
func plainAttr(a slog.Attr) slog.Attr {
	switch a.Value.Kind() {
	case slog.KindString:
		a.Value = slog.StringValue(PlainText(a.Value.String()))
	case slog.KindGroup:
		a.Value = slog.GroupValue(plainAttrs(a.Value.Group())...)
	case slog.KindAny:
		if _, ok := a.Value.Any().(error); ok {
			if text := a.Value.String(); PlainText(text) != text {
				a.Value = slog.StringValue(PlainText(text))
			}
		}
	}
	return a
}
