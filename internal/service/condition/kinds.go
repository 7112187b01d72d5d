package condition

import "slices"

// Severity says how urgent a condition is.
type Severity string

const (
	// Critical means that requests fail, or that data are at stake now.
	Critical Severity = "critical"
	// Warning means that it will come to that unless somebody acts.
	Warning Severity = "warning"
	// Advice does not count against a store's health. It is not logged, and has no alert.
	Advice Severity = "advice"
)

// Severities lists the severities, the most urgent first.
var Severities = []Severity{Critical, Warning, Advice}

// Kind has what all conditions of one name have in common.
type Kind struct {
	Name     Name
	Severity Severity
	// OfStore is set if all servers that report the condition mean the same thing, although their numbers may differ.
	OfStore bool
	// Meaning and Cure are the manual's row, in Markdown. Every user may see the Meaning.
	Meaning, Cure string
}

// Kind returns the row of Kinds. A name of a later version counts as critical.
func (n Name) Kind() Kind {
	if i := slices.IndexFunc(Kinds, func(k Kind) bool { return k.Name == n }); i >= 0 {
		return Kinds[i]
	}
	return Kind{Name: n, Severity: Critical}
}

// Kinds lists all conditions. "make docs" writes docs/reference/conditions.md from it.
var Kinds = []Kind{
	{
		Name: DiskFull, Severity: Critical,
		Meaning: "The disk is full, so writes fail",
		Cure:    "[Free space on that disk](../emergencies/full.md). The server goes on by itself",
	},
	{
		Name: DiskLow, Severity: Warning,
		Meaning: "The disk has less than a tenth free, and less than 1 GB",
		Cure:    "Free space on that disk, or run `keelson reclaim`",
	},
	{
		Name: SlowDisk, Severity: Warning,
		Meaning: "In the last five minutes half of the syncs took 50 ms, one in a hundred 500 ms, or a single one 5 s",
		Cure:    "A faster disk, or one that nothing else uses. On a single server, [`--sync=relaxed`](../set-up/sd-card.md)",
	},
	{
		Name: StorageFailing, Severity: Critical,
		Meaning: "The disk or the database fails or hangs, or a data file was deleted, replaced or overwritten",
		Cure:    "[Mend it](../emergencies/damaged.md#if-the-disk-fails)",
	},
	{
		Name: NoSpace, Severity: Critical, OfStore: true,
		Meaning: "The alarm NOSPACE stops all writes",
		Cure:    "`keelson reclaim`. If the live keys fill the store, delete some or raise the quota first",
	},
	{
		Name: NearlyFull, Severity: Warning, OfStore: true,
		Meaning: "The store takes 90 % of its quota",
		Cure:    "As for `no_space`",
	},
	{
		Name: FullSoon, Severity: Warning, OfStore: true,
		Meaning: "At its present rate the store is full within an hour, or within six if it is half full",
		Cure:    "`keelson top` names the writer",
	},
	{
		Name: AtQuota, Severity: Warning, OfStore: true,
		Meaning: "A prefix has used 90 % of its quota",
		Cure:    "[Delete keys there, or raise that quota](../every-day/space.md#set-a-quota)",
	},
	{
		Name: NoCompaction, Severity: Warning, OfStore: true,
		Meaning: "Nothing has compacted the store for 15 minutes, and old versions take much space",
		Cure:    "`keelson reclaim`, and set `--auto-compaction-retention`",
	},
	{
		Name: OldBytes, Severity: Warning, OfStore: true,
		Meaning: "Old versions take a quarter of the quota, and more than the live keys",
		Cure:    "`keelson reclaim`, and compact more often",
	},
	{
		Name: Retained, Severity: Advice, OfStore: true,
		Meaning: "Compacted history takes half of the quota",
		Cure:    "Lower `--history-retention`, or mend the continuous backup",
	},
	{
		Name: FreeSpace, Severity: Advice, OfStore: true,
		Meaning: "Most of the database is free space",
		Cure:    "`keelson reclaim`",
	},
	{
		Name: Corrupt, Severity: Critical, OfStore: true,
		Meaning: "The alarm CORRUPT is raised, because the members' data differ",
		Cure:    "[Replace the member that differs](../emergencies/damaged.md)",
	},
	{
		Name: DamagedValue, Severity: Critical,
		Meaning: "A stored value is damaged, so the reads that need it fail",
		Cure:    "[Take it from the backup, or write the key again](../emergencies/damaged.md)",
	},
	{
		Name: AwaitsPartner, Severity: Critical,
		Meaning: "A member of a pair has lost its partner, and must not go on alone",
		Cure:    "[Start the partner, or mend the network](../set-up/two-machines.md#if-a-member-waits)",
	},
	{
		Name: NoLeader, Severity: Critical, OfStore: true,
		Meaning: "The server knows no leader, or has lost its database. Writes fail",
		Cure:    "Start the members that are down, or mend the network or the database. [If a majority is lost for good](../emergencies/no-leader.md), recover",
	},
	{
		Name: MemberAway, Severity: Warning,
		Meaning: "A member is not connected, or a cluster with `--peers` has fewer members than it should",
		Cure:    "Start it, or [replace it](../every-day/members.md)",
	},
	{
		Name: OneDisk, Severity: Warning, OfStore: true,
		Meaning: "One member of a pair goes on alone, so new writes are on one disk only",
		Cure:    "[Start the other member](../set-up/two-machines.md), also on an empty disk. It catches up by itself",
	},
	{
		Name: NoFailover, Severity: Warning,
		Meaning: "The members of a pair have not agreed on their witness, so the failure of one can stop both",
		Cure:    "[Give both the same `--witness`](../set-up/two-machines.md#the-witness), and mend it",
	},
	{
		Name: NoReplacement, Severity: Warning,
		Meaning: "A member's `--peers` does not match the cluster, or authentication is on without peer certificates. A lost member could not be replaced safely",
		Cure:    "Correct the flags that the message names, and restart the server",
	},
	{
		Name: WitnessFailing, Severity: Warning,
		Meaning: "The member cannot use its witness, so it could not take over from its partner",
		Cure:    "[Mend the share or the bucket](../set-up/two-machines.md#the-witness)",
	},
	{
		Name: WitnessUnused, Severity: Advice, OfStore: true,
		Meaning: "The server has `--witness`, but the cluster's size is not two",
		Cure:    "Remove the flag, or add the second member: `keelson member invite`, or `keelson member resize 2` with `--peers`",
	},
	{
		Name: BackupFailing, Severity: Warning, OfStore: true,
		Meaning: "The last attempt at a backup has failed",
		Cure:    "Mend the backup's directory or bucket. The server tries again",
	},
	{
		Name: BackupLate, Severity: Critical, OfStore: true,
		Meaning: "A backup is older than two of its intervals and ten minutes",
		Cure:    "As for `backup_failing`",
	},
	{
		Name: NoBackup, Severity: Advice, OfStore: true,
		Meaning: "The server makes no backups",
		Cure:    "[Turn a backup on](../every-day/backups.md)",
	},
	{
		Name: CertificateExpiring, Severity: Warning,
		Meaning: "A certificate has expired, is not valid yet, or has less than 30 days and less than a fifth of its time left",
		Cure:    "[Replace the file](../every-day/security.md#renew-certificates). The server reads it without a restart",
	},
	{
		Name: CertificateUnusable, Severity: Warning,
		Meaning: "A TLS file cannot be read, a renewed certificate cannot work, one member refuses the certificate of another, or the `--pki-dir` cannot be kept up to date",
		Cure:    "[Fix the file](../every-day/security.md#renew-certificates) before any server restarts",
	},
	{
		Name: ClientExpiring, Severity: Warning, OfStore: true,
		Meaning: "A client's certificate from `keelson cert issue` expires soon, or has expired",
		Cure:    "[Issue a new one](../every-day/certificates.md#give-a-client-a-certificate), or revoke it if the client is gone",
	},
	{
		Name: RotationUnfinished, Severity: Advice, OfStore: true,
		Meaning: "A rotation of the CA has begun, and the old CA is still trusted",
		Cure:    "[Finish the rotation](../every-day/certificates.md#rotate-the-ca)",
	},
	{
		Name: EvictionUnfinished, Severity: Warning, OfStore: true,
		Meaning: "`keelson member evict` has begun, but the machine is still a member, and its key is still trusted",
		Cure:    "Start the machines that stay. The eviction then ends by itself",
	},
	{
		Name: Evicted, Severity: Critical,
		Meaning: "This machine was evicted, or another one has joined under its name. It serves nobody",
		Cure:    "Stop the server, or [join again](../set-up/cluster.md#replace-a-machine)",
	},
	{
		Name: URLUnusable, Severity: Warning,
		Meaning: "A new connection to an advertised URL fails. Open connections may still work",
		Cure:    "Fix the URL, its name in DNS, the firewall or the certificate, as the message says",
	},
	{
		Name: RestartUnsafe, Severity: Warning,
		Meaning: "A file that the server reads at its start is missing, wrong or out of its reach. The next start would fail, or serve other data",
		Cure:    "Fix the file that the message names, before the server restarts",
	},
	{
		Name: CheckHangs, Severity: Warning,
		Meaning: "One of the server's checks has not ended for 20 seconds, so a condition may be missing or out of date",
		Cure:    "Mend the disk, mount or database that does not answer. `keelson status --report` shows where the check waits",
	},
	{
		Name: SourceUnusable, Severity: Critical,
		Meaning: "A server of a standby cannot use its source, so its clients' requests fail",
		Cure:    "Start the source, or fix the network or the flags. If the source is lost, `keelson cutover --accept-loss`",
	},
	{
		Name: SourceChanged, Severity: Critical, OfStore: true,
		Meaning: "The source of a standby has gone back in time, or was replaced, or the standby may have lost its own cutover. The standby keeps its copy, and no longer follows",
		Cure:    "`keelson cutover --accept-loss` goes on with the copy. An empty standby copies the source as it is now",
	},
	{
		Name: StandbyBehind, Severity: Warning, OfStore: true,
		Meaning: "A standby is taking a snapshot in, or its copy is ten seconds behind the source",
		Cure:    "Wait, or fix the cause that the message names",
	},
	{
		Name: Standby, Severity: Advice, OfStore: true,
		Meaning: "The store is a standby, and passes its clients' requests to its source",
		Cure:    "`keelson cutover` makes it the owner",
	},
	{
		Name: SourceUnfenced, Severity: Critical, OfStore: true,
		Meaning: "The store has taken over, but the cluster at `--standby-of` takes writes too",
		Cure:    "Stop the old source, and point its clients at this store",
	},
	{
		Name: OldSource, Severity: Warning, OfStore: true,
		Meaning: "The store has taken over, and its old source still answers reads, or has not been fenced",
		Cure:    "Stop the old source for good, and remove `--standby-of`",
	},
	{
		Name: Fenced, Severity: Critical, OfStore: true,
		Meaning: "A standby has fenced this store to take over from it. Writes fail, and reads may return old data",
		Cure:    "If the cutover has succeeded, stop this store. Otherwise start the standby, which lifts its fence",
	},
	{
		Name: KineUnnoted, Severity: Warning,
		Meaning: "kine's old file or table is damaged, or cannot be written. A copy that is put back may go unnoticed, and kine may be able to start",
		Cure:    "Give the disk room, or mend the rights. The server tries again. [Replace a damaged file](../advanced/kine.md#if-kines-file-is-damaged)",
	},
	{
		Name: BuriedWrites, Severity: Critical,
		Meaning: "The continuous backup has writes that the store lacks. They do not expire",
		Cure:    "[Restore them, or run `keelson backup accept`](../emergencies/data-lost.md#buried-writes)",
	},
	{
		Name: BackupLost, Severity: Critical, OfStore: true,
		Meaning: "Files of the backup were deleted or damaged, so moments that it had can no longer be restored",
		Cure:    "[Put the files back, or run `keelson backup accept`](../every-day/backups.md#if-files-are-lost)",
	},
	{
		Name: BackupRival, Severity: Critical,
		Meaning: "Another server writes another history of this store to the same destination",
		Cure:    "[Stop the wrong one](../every-day/backups.md#timelines-gaps-and-rivals)",
	},
	{
		Name: BackupUnencrypted, Severity: Critical,
		Meaning: "The backup is encrypted, but the server has no key. It uploads nothing",
		Cure:    "Restart with `--backup-recipient`, or [with `--backup-unencrypted`](../every-day/backups.md#encrypt-backups)",
	},
	{
		Name: BackupNotShared, Severity: Critical,
		Meaning: "The leader's uploads do not arrive in this server's destination. If this server can continue a backup there, it keeps history for that backup, which counts for the quota",
		Cure:    "Give all servers [one destination](../every-day/backups.md), or fix the leader's uploads",
	},
	{
		Name: BuriedSnapshot, Severity: Critical,
		Meaning: "A snapshot has writes that the store lacks. No snapshot is removed",
		Cure:    "[Restore it, or run `keelson backup accept`](../emergencies/data-lost.md#buried-writes)",
	},
	{
		Name: SnapshotsUnencrypted, Severity: Critical,
		Meaning: "The backups are encrypted, but the server has no key. It makes no snapshot",
		Cure:    "As for `backup_unencrypted`",
	},
	{
		Name: KinePutBack, Severity: Critical,
		Meaning: "kine's file was replaced or written, which restores nothing. If it is surely a copy, the next start is refused",
		Cure:    "[Restore Keelson's data, or run `keelson kine accept`](../advanced/kine.md#if-a-copy-of-kines-data-is-put-back)",
	},
	{
		Name: StoreFailed, Severity: Critical,
		Meaning: "A host cannot load a store, or the store has stopped or refuses all requests",
		Cure:    "Mend the cause that `keelson store show` names, or [restore the store](../advanced/many-stores.md#back-up-and-restore)",
	},
	{
		Name: DamagedEntry, Severity: Critical,
		Meaning: "A store's entry in the catalog of a host cannot be read, so the store admits nobody",
		Cure:    "[Put a copy back, or create the store again](../advanced/many-stores.md#a-damaged-entry)",
	},
	{
		Name: BackupBehind, Severity: Critical,
		Meaning: "A host has unloaded a store whose continuous backup may lack writes",
		Cure:    "Mend the backup's directory or bucket. [The host tries again](../advanced/many-stores.md#loading-and-unloading)",
	},
	{
		Name: CatalogUnsaved, Severity: Critical,
		Meaning: "A host could not back up a store's entry in the catalog",
		Cure:    "Mend the backup's directory or bucket. The host tries again",
	},
	{
		Name: NewerCatalog, Severity: Critical,
		Meaning: "The backup has a store, or a change of one, that the host lacks",
		Cure:    "[`keelson store recover`, or `keelson store accept`](../advanced/many-stores.md#if-the-catalog-or-a-store-goes-back)",
	},
	{
		Name: ServerKeyMissing, Severity: Critical,
		Meaning: "A store was recovered without the key of its server certificate",
		Cure:    "[`keelson store set`](../advanced/many-stores.md#after-a-lost-machine)",
	},
	{
		Name: RivalCluster, Severity: Critical,
		Meaning: "A peer holds another history of the cluster",
		Cure:    "[Decide which one goes on](../emergencies/no-leader.md#if-another-member-comes-back)",
	},
	{
		Name: NewerBackup, Severity: Critical,
		Meaning: "An empty server, or a cluster without a majority, would go on with older data than the backup has",
		Cure:    "[Restore the newer data](../emergencies/data-lost.md#if-the-restore-is-refused), or accept the loss as the message says",
	},
	{
		Name: BackupInUse, Severity: Critical,
		Meaning: "An empty server would restore a backup that another server still writes",
		Cure:    "[Stop that server](../every-day/backups.md#come-back-unattended)",
	},
	{
		Name: SeveralStores, Severity: Critical,
		Meaning: "The destination has another store's backup, so a plain restore would not choose this store. An empty server with `--restore-if-empty` waits",
		Cure:    "Name one in `--backup-store`, or [retire the others](../every-day/backups.md#timelines-gaps-and-rivals)",
	},
	{
		Name: Superseded, Severity: Critical,
		Meaning: "The cluster has gone on with another history. This member keeps its data",
		Cure:    "[`keelson member accept`, or recover from this member](../emergencies/no-leader.md#if-another-member-comes-back)",
	},
	{
		Name: DamagedMember, Severity: Critical,
		Meaning: "A member with `--peers` cannot run on its data, which may be the only or the newest copy",
		Cure:    "[A leader that has its writes, a repair, or `keelson member accept`](../every-day/members.md#replace-a-member)",
	},
	{
		Name: WrongVolume, Severity: Critical,
		Meaning: "The data directory is another member's",
		Cure:    "Give each server its own volume",
	},
	{
		Name: WritesLost, Severity: Critical,
		Meaning: "Postgres or the Raft log has lost writes that clients had seen",
		Cure:    "[`keelson member accept`](../emergencies/damaged.md#if-the-raft-log-has-lost-writes). On Postgres, [`keelson datastore accept`](../set-up/postgres.md#if-a-failover-has-lost-writes), or [`keelson store accept`](../advanced/many-stores.md#if-the-catalog-or-a-store-goes-back) on a host",
	},
	{
		Name: CatalogWentBack, Severity: Critical,
		Meaning: "A host's catalog has lost changes of a store",
		Cure:    "[Make them again, and run `keelson store accept`](../advanced/many-stores.md#if-the-catalog-or-a-store-goes-back)",
	},
}
