# A small company's data. Run it as the administrator, in an empty directory that has loans.parquet.
weft user add maria --group risk --uids '*'
weft user add ben --uids '*'
weft tenant create production --weight 4
weft tenant create research --bytes 200G --max-bandwidth 200M
weft volume create experiments --tenant research
weft volume create risk
weft volume quota risk --bytes 50M
weft policy create risk --read 'g:risk | r:admin' --write 'g:risk | r:admin' --approvers u:maria
weft policy attach risk /risk

mkdir loans sales env model
mv loans.parquet loans
printf -- '---\ntags: [credit, pii]\n---\n# Consumer loans\n\nAll loans since 2020, one row for each contract.\n\n## Refresh\n\nMonthly, from the core banking system.\n' >loans/README.md
WEFT_CREDENTIAL=maria.credential weft dataset publish loans /risk/loans
printf '\xef\xbb\xbfday;shop;revenue\r\n2026-03-01;Köln;1200,50\r\n2026-03-02;Lyon;980,00\r\n' >sales/march.csv
printf -- '---\ntags: [retail]\n---\n# Daily sales\n\nRevenue by shop and day.\n' >sales/README.md
weft dataset publish sales /datasets/sales
echo scikit-learn==1.7.0 >env/requirements.txt
weft env publish env /envs/sklearn
printf '# Churn model\n\nPredicts which customers will leave within 90 days.\n' >model/README.md
for run in 0.81:0.52:3 0.86:0.44:5 0.85:0.47:8 0.91:0.35:6; do
    IFS=: read -r auc loss depth <<<"$run"
    weft model publish model /models/churn --input /datasets/sales@1 --env /envs/sklearn@1 \
        --metric auc="$auc" --metric log_loss="$loss" --param depth="$depth" -m "Trees of depth $depth"
done
weft model alias /models/churn champion 2
echo '<h1>Churn in March</h1><p id="rate"></p><script>rate.textContent = "Down to 4.2%."</script>' >index.html
weft report publish index.html /reports/churn --input /models/churn@2

weft stream create clicks --partitions 2
seq 30 | sed 's/.*/{"user": &, "page": "checkout"}/' | weft stream produce clicks
weft snapshot create risk@monday
weft volume clone risk@monday risk-trial
