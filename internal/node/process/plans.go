package process

import (
	"os"
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
)

// This file derives the parts of plans that depend on a server's settings.

// setUpDir returns the --dir of keelson init or keelson join. It returns "" if they have used the package's places, or were not used.
func setUpDir(o *config.Options) string {
	dir := filepath.Dir(absoluteIfSet(o.ConfigFile))
	if o.ConfigFile == "" || absoluteIfSet(o.PKIDir) != filepath.Join(dir, "pki") {
		return ""
	}
	return dir
}

// installedFlag returns the flag that leads keelson restore to the server's settings.
func installedFlag(o *config.Options) string {
	if dir := setUpDir(o); dir != "" {
		return "--dir=" + dir
	}
	return "--local"
}

// restoreSteps implements store.Options.Restore.
func restoreSteps(o *config.Options, snapshot string) (steps []remedy.Step) {
	const purpose = "restore that snapshot"
	words := []string{"keelson", "restore", "--from=" + snapshot}
	if o.PKIDir != "" && o.ConfigFile != "" { // the command moves the old data away
		return []remedy.Step{remedy.Run(purpose, append(words, installedFlag(o))...)}
	}
	for _, dir := range []string{o.DataDir, o.WALDir} {
		if _, err := os.Stat(dir); err == nil {
			steps = append(steps, remedy.MoveAway(restore.Absolute(dir)))
		}
	}
	words = slices.Concat(words, restore.DataFlags(o), []string{"--name=" + o.Name})
	if o.Peers != "" {
		words = append(words, "--peers="+o.Peers, "--alone")
	} else if urls := o.AdvertisePeerURLs; len(urls) > 0 {
		words = append(words, "--initial-advertise-peer-urls="+urls[0].String(), "--initial-cluster="+o.Name+"="+urls[0].String())
	}
	return append(steps, remedy.Run(purpose, words...))
}

// correctSettings returns the step for a mistake that the condition's text describes.
func correctSettings(o *config.Options) remedy.Step {
	if o.ConfigFile == "" {
		return remedy.Correct("the server's flags")
	}
	return remedy.Correct(restore.Absolute(o.ConfigFile))
}

func storageOf(o *config.Options) string {
	if usesDatabase(o) {
		return remedy.Database
	}
	return absoluteIfSet(o.DataDir)
}

// placesOf returns the directories of the backup and of the witness. Unlike a bucket, a mount can block a check without a limit.
func placesOf(o *config.Options) (dirs []string) {
	if place := o.BackupDestination(); place.IsSet() && !place.InBucket() {
		dirs = append(dirs, place.Absolute().Dir())
	}
	if filepath.IsAbs(o.Witness) {
		dirs = append(dirs, o.Witness)
	}
	return slices.Compact(dirs)
}
