# Some of everything that a cluster holds. Run it as the administrator, in an empty directory.
weft tenant create acme --bytes 100G --weight 3
weft user add annabel --group payroll --uids '*'
weft user add benedict --uids '*'
weft user add mallory --uids '*'
weft user revoke mallory
weft key create --user annabel --json >annabel.key

weft volume create accounts
weft volume quota accounts --bytes 1G
weft volume create laboratory --tenant acme
weft volume create nested --at /accounts/inner
weft snapshot schedule nested weekly:4

mkdir -p tree/empty tree/salaries
printf 'name,salary\nWilhelmina,4711\n' >tree/salaries/confidential.csv
seq 40000 >tree/numbers
: >tree/nothing
echo spaced >'tree/a b ü'
ln -s numbers tree/link
chmod 751 tree/numbers
weft put -rq tree /accounts/raw
weft put -rq tree /accounts/inner/copy
weft put -q tree/numbers /in-the-root
weft policy create personal --read 'g:payroll | r:admin' --write r:admin --approvers u:annabel
weft policy attach personal /accounts/raw/salaries

weft dataset publish tree/numbers /accounts/figures -m 'The first figures'
for depth in 1 2; do
    echo "weights $depth" >answer
    weft model publish answer /accounts/churn --input /accounts/figures@1 --input /accounts/raw/numbers \
        --param depth=$depth
done
weft model alias /accounts/churn champion 1
weft catalog add /accounts/raw/salaries
weft --credential benedict.credential access request /accounts/raw/salaries --reason curiosity

weft table create /accounts/people
weft table put /accounts/people Wilhelmina 4711
weft stream create clicks --partitions 2
seq 30 | weft stream produce clicks

weft snapshot create accounts@monday --protect
echo changed | weft put - /accounts/raw/nothing
weft rm '/accounts/raw/a b ü'
weft snapshot create accounts@tuesday
weft volume clone accounts@monday trial
echo own | weft put - /trial/own
until weft snapshot list nested | grep auto-; do sleep 0.5; done
