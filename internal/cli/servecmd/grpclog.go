package servecmd

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc/grpclog"
)

// LogGRPC sends the messages of gRPC and its gateway to logger. By default the messages would appear on stderr as plain text,
// between the JSON lines.
func LogGRPC(logger *slog.Logger) {
	// gRPC's logger can be set only before gRPC runs. So later calls, which only tests make, change just the destination.
	if grpcDestination.Swap(logger) == nil {
		grpclog.SetLoggerV2(grpcLog{})
	}
}

var grpcDestination atomic.Pointer[slog.Logger]

// grpcLog lowers the level of gRPC's messages, because they report ordinary events. For example, gRPC logs a warning for each client
// that disconnects, and the gateway logs an error for a client's mistake. Info messages are dropped.
type grpcLog struct{}

func (g grpcLog) Info(...any)                    {}
func (g grpcLog) Infoln(...any)                  {}
func (g grpcLog) Infof(string, ...any)           {}
func (g grpcLog) Warning(args ...any)            { g.write(slog.LevelDebug, fmt.Sprint(args...)) }
func (g grpcLog) Warningln(args ...any)          { g.write(slog.LevelDebug, fmt.Sprintln(args...)) }
func (g grpcLog) Warningf(f string, args ...any) { g.write(slog.LevelDebug, fmt.Sprintf(f, args...)) }
func (g grpcLog) Error(args ...any)              { g.write(slog.LevelWarn, fmt.Sprint(args...)) }
func (g grpcLog) Errorln(args ...any)            { g.write(slog.LevelWarn, fmt.Sprintln(args...)) }
func (g grpcLog) Errorf(f string, args ...any)   { g.write(slog.LevelWarn, fmt.Sprintf(f, args...)) }
func (g grpcLog) Fatal(args ...any)              { g.exit(fmt.Sprint(args...)) }
func (g grpcLog) Fatalln(args ...any)            { g.exit(fmt.Sprintln(args...)) }
func (g grpcLog) Fatalf(f string, args ...any)   { g.exit(fmt.Sprintf(f, args...)) }
func (g grpcLog) V(int) bool                     { return false }

// exit ends the process, as gRPC expects of a fatal error.
func (g grpcLog) exit(text string) {
	g.write(slog.LevelError, text)
	os.Exit(1)
}

func (g grpcLog) write(level slog.Level, text string) {
	grpcDestination.Load().Log(context.Background(), level, "grpc: "+strings.TrimSpace(text))
}
